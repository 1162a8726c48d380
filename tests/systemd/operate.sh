# Runs in the container. Prints one `label: outcome` line for each check that test_service.py makes.
unit=greenworker@shop.service
pair=greenworker@pair.service
full=greenworker@full.service
named=greenworker@proj.service
journal() { journalctl -u "$1" -o cat --no-pager; }
# Wait until a command succeeds.
until_() { for _ in $(seq 200); do "$@" && return; sleep 0.1; done; echo "never: $*"; return 1; }
is() { [ "$(state "$1" "$2")" = "$3" ]; }
differs() { ! is "$@"; }
has_processes() { [ "$(pgrep -c -P "$(state "$1" MainPID)")" = "$2" ]; }
lags() { [[ $(state "$1" StatusText) =~ lag\ [0-9]+\ s$ ]]; }
runs() { [[ $(state "$1" StatusText) = "$2 running"* ]]; }
says() { [ "$(journal "$1" | grep -c -- "$2")" -ge "${3:-1}" ]; }
state() { systemctl show "$1" -P "$2"; }
ready() {
    for _ in $(seq 100); do
        [ "$(journal $unit | grep -c ' ready$')" -ge "$1" ] && return
        [ "$(state $unit ActiveState)" = failed ] && break
        sleep 0.1
    done
    echo "not ready: $(state $unit ActiveState) $(state $unit ExecMainStatus)"
    exit
}
greenworker() {
    runuser -u producer -- env LD_LIBRARY_PATH=/opt/python/lib /opt/greenworker/bin/greenworker "$@" 2>&1
}
as_producer() { greenworker "$@" -C /etc/greenworker/shop.ini; }
to_pair() { greenworker call -C /etc/greenworker/pair.ini "$@" | tail -n 1; }
describe_named() {
    LD_LIBRARY_PATH=/opt/python/lib PYTHONPATH=/opt/shop /opt/greenworker/bin/python -B -c '
from proj import describe
print(*(describe.apply_async(queue=queue).get(30) for queue in ("notify", "ledger", "export")), sep=", ")'
}
finish() {
    echo "--- journal"
    journal $unit
    journal greenworker@broken.service
    journal $pair
    journal $full
    journal $named
}
trap finish EXIT

useradd --no-create-home --groups greenworker producer
systemctl start --no-block $pair
echo "verify: $(systemd-analyze verify $unit 2>&1)"
systemctl start $unit
ready 1 && echo "ready: yes"
echo "user: $(ps -o user= -p "$(state $unit MainPID)")"
echo "folder: $(stat -c '%U:%G %a' /var/lib/greenworker/shop)"
echo "result: $(as_producer call shop.add 2 2 --wait | tail -n 1)"

as_producer call shop.block 4 >/dev/null
until_ lags $unit
pinged=$(state $unit WatchdogTimestampMonotonic)
until_ differs $unit WatchdogTimestampMonotonic "$pinged"
lags $unit && echo "watchdog of a blocked loop: quiet"

kill -KILL "$(state $unit MainPID)"
ready 2 && echo "restarted: $(state $unit NRestarts)"
echo "result after it: $(as_producer call shop.add 3 4 --wait | tail -n 1)"

systemctl stop $unit
echo "idle stop: $(state $unit Result) $(state $unit ExecMainStatus) $(state $unit ActiveState)"

systemctl start $unit
ready 3
as_producer call shop.sleep 100 >/dev/null
for _ in $(seq 100); do journal $unit | grep -q "sleep has started" && break; sleep 0.1; done
systemctl stop $unit
echo "busy stop: $(state $unit Result) $(state $unit ExecMainStatus) $(state $unit ActiveState)"

mkdir /var/lib/greenworker/full
mount -t tmpfs -o size=1m tmpfs /var/lib/greenworker/full
systemctl start $full
dd if=/dev/zero of=/var/lib/greenworker/full/filler bs=4k 2>/dev/null
echo "full disk: $(greenworker call shop.add 1 1 -C /etc/greenworker/full.ini | tail -n 1)"
rm /var/lib/greenworker/full/filler
echo "room again: $(greenworker call shop.add 1 1 --wait -C /etc/greenworker/full.ini | tail -n 1)"
echo "the full one: $(state $full ActiveState) $(state $full NRestarts) restarts"
systemctl stop --no-block $full

systemctl start $unit
ready 4
pid=$(state $unit MainPID)
echo "this is no setting" >>/etc/greenworker/shop.ini
systemctl reload $unit 2>/dev/null && echo "reload with wrong settings: done"
sed -i '$d' /etc/greenworker/shop.ini
sed -i 's/x + y/str(x + y) + "!"/' /opt/shop/shop.py
systemctl reload $unit
[ "$pid" = "$(state $unit MainPID)" ] && echo "reload: same process, $(state $unit ActiveState)"
echo "result of new code: $(as_producer call shop.add 2 2 --wait | tail -n 1)"

# This release passes the checks, and exits when the worker starts.
echo 'from greenworker.signals import worker_init as s; import os; s.connect(lambda **_: os._exit(70), weak=False)' >>/opt/shop/shop.py
systemctl reload $unit 2>/dev/null
echo "reload of a release that exits: $?"
sed -i '$d' /opt/shop/shop.py

systemctl start $unit greenworker@mail.service
for _ in $(seq 100); do
    names=$(as_producer status | grep -o '[a-z0-9-]*@[^ ]*' | sort | xargs)
    [[ $names = *\ * ]] && break
done
echo "two instances: $names"
systemctl stop $unit greenworker@mail.service

systemctl start greenworker@broken.service
# While systemd waits for a restart, the state is "activating".
for _ in $(seq 100); do [ "$(state greenworker@broken.service ActiveState)" = failed ] && break; sleep 0.1; done
echo "broken: $(state greenworker@broken.service ExecMainStatus) $(state greenworker@broken.service NRestarts) restarts"
echo "complaint: $(journal greenworker@broken.service | grep -c 'concurency')"

until_ is $pair ActiveState active
echo "without a broker: $(state $pair ActiveState), $(state $pair StatusText)"
redis-server --port 7391 --save '' --daemonize yes >/dev/null
until_ runs $pair 0
main=$(state $pair MainPID)
echo "processes: $(pgrep -c -P "$main")"
blocking=$(to_pair shop.block_once 600 /var/lib/greenworker/pair/blocked)
until_ says $pair "Restarting"
echo "blocked: $(journalctl TASK_ID="$blocking" -o cat --no-pager | grep -c 'Event loop hung for')"
until_ has_processes $pair 2
echo "after the block: $(state $pair ActiveState) $(state $pair NRestarts) restarts"
kill -KILL "$main"
until_ is $pair NRestarts 1 && until_ is $pair ActiveState active
echo "after kill -9: $(state $pair ActiveState) $(state $pair NRestarts) restarts"
to_pair shop.sleep 10 >/dev/null
until_ says $pair "sleep has started"
systemctl stop --no-block $pair
until_ runs $pair 1
echo "while it stops: $(state $pair ActiveState)"
until_ is $pair ActiveState inactive
done=$(journal $pair | grep -c 'shop.sleep.* succeeded')
echo "drained stop: $(state $pair Result) $(state $pair ExecMainStatus) $done"

systemctl start $named
echo "named workers: $(describe_named)"
until_ says $named "proj.describe.* succeeded" 5 && echo "their beat: sends"
sed -i 's/ old / new /' /opt/shop/proj.py
echo 'from celery.signals import celeryd_init as s; s.connect(lambda sender, **_: "export" in sender and exit(70), weak=False)' \
    >>/opt/shop/proj.py
systemctl reload $named 2>/dev/null
echo "reload of a release that fails in one: $? $(state $named ActiveState)"
echo "after a release that fails in one: $(describe_named)"
echo "their status: $(state $named StatusText | grep -o 'generation.*')"
sed -i '$d' /opt/shop/proj.py
systemctl reload $named
echo "reload of a healthy release: $? $(state $named StatusText | grep -o 'generation.*')"
echo "after their reload: $(describe_named)"
echo "their service: $(state $named ActiveState) $(state $named NRestarts) restarts"
systemctl stop $named
echo "their stop: $(state $named Result) $(state $named ExecMainStatus)"

# Once more, from nothing, by the commands of the manual.
rm /etc/greenworker/shop.ini /etc/systemd/system/greenworker@.service
sed -i /WorkingDirectory/d /etc/systemd/system/greenworker@.service.d/shop.conf
. /manual.sh >/dev/null
until_ is $unit ActiveState active
echo "by the manual: $(state $unit ActiveState) $(as_producer call shop.add 2 3 --wait | tail -n 1)"
systemctl stop $unit

echo "identifiers: $(journalctl -u $unit LOGGER=greenworker.task -o json | grep -o '"SYSLOG_IDENTIFIER":"[^"]*"' | sort -u)"
# In a container, D-Bus says when it starts that it cannot raise its own limit of open files.
echo "denied: $(journalctl --no-pager | grep -v ' dbus-daemon\[' | grep -i -c 'operation not permitted')"
