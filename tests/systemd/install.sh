# Runs in the container. Prints one `label: outcome` line for each check that test_install.py makes.
export LD_LIBRARY_PATH=/opt/python/lib
project=$(echo /home/alice/my*)
unit=greenworker@shop
greenworker() { "$project/.venv/bin/greenworker" "$@" 2>&1; }
# Run a command, show its output in the transcript, and print its exit code.
shown() { echo "\$ $*" >>/transcript; "$@" >/last; local code=$?; cat /last >>/transcript; echo $code; }
call() { (cd /root && greenworker call -C "$@" --wait --timeout 90 | tail -n 1); }
state() { systemctl show "$1" -P "$2"; }
until_() { for _ in $(seq 600); do "$@" && return; sleep 0.1; done; echo "never: $*"; return 1; }
says() { journalctl -u "$1" -o cat --no-pager | grep -q -- "$2"; }
consumes() { [[ $(state "$1" StatusText) = [0-9]* ]]; }
has_restarted() { [ "$(state "$1" NRestarts) $(state "$1" ActiveState)" = "1 active" ] && consumes "$1"; }
lacks_broker() { [[ $(state "$1" StatusText) = "waiting for the broker"* ]]; }
reads() { runuser -u "$1" -- cat "$2" >/dev/null 2>&1 && echo yes || echo no; }
with_drop_in() {
    cp "$1" /etc/systemd/system/$unit.service.d/more.conf
    systemctl daemon-reload && systemctl restart $unit && until_ consumes $unit
    call shop probes.probe
    rm /etc/systemd/system/$unit.service.d/more.conf
}
finish() {
    echo "--- journal"
    cat /transcript
    journalctl -u 'greenworker@*' --no-pager -o cat
}
trap finish EXIT

useradd --no-create-home --groups www-data alice
useradd --no-create-home --gid users --groups www-data bob
useradd --no-create-home --gid users carol
chown -R alice:alice /home/alice
chmod 750 /home/alice
install -d -o www-data -g www-data -m 775 "$project/media"
install -d -m 1777 /run/importers /usr/share/shop
install -g mail -m 2755 /usr/bin/id /usr/local/bin/postdrop
mknod -m 666 /dev/gpu c 1 3
echo upload >/tmp/upload
redis-server --port 7391 --save '' --daemonize yes >/dev/null
umask 077
cd "$project"

# The project's log file is not writable, and its broker is named by a variable.
touch shop.log
echo "failed import: $(shown greenworker service install shop -A probes)"
echo "its cause: $(grep -c "caused by PermissionError.*shop.log" /last)"
echo "after it: $(ls /etc/greenworker | xargs) $(ls /etc/systemd/system | grep -c greenworker)"
rm shop.log
cat /secrets.env >>/etc/greenworker/shop.env

echo "install: $(shown greenworker service install shop -A probes -Q celery,mail)"
echo "its last lines: $(grep -c -e "^$unit is running" -e 'systemctl reload greenworker@shop$' -e 'doctor -C shop$' /last)"
echo "service: $(systemctl is-enabled $unit) $(state $unit ActiveState) $(ps -o user= -p "$(state $unit MainPID)")"
echo "verify: $(systemd-analyze verify $unit.service 2>&1)"
echo "ordered after: $(state $unit After)"
echo "status: $(systemctl status $unit | grep -c '{"at"') lines of JSON"
echo "settings are readable: $(reads alice /etc/greenworker/shop.ini) $(reads bob /etc/greenworker/shop.ini)"
echo "secrets are readable: $(reads alice /etc/greenworker/shop.env) $(reads bob /etc/greenworker/shop.env)"
echo "secrets on command lines: $(cat /proc/[0-9]*/cmdline 2>/dev/null | grep -c 'first ke[y]')"
echo "odd value: $(call shop probes.variable ODD)"
echo "failing probes: $(call shop probes.probe)"
echo "media: $(stat -c '%G %a' media/avatars media/avatars/new.txt | xargs)"

# A deploy during a long task: a key is rotated, and a variable is removed.
greenworker call -C shop probes.sleep 600 >/dev/null
until_ says $unit "sleep has started"
sed -i 's/first key/second key/; /^ODD/d' /etc/greenworker/shop.env
sed -i 's/"old"/"new"/' probes.py
systemctl reload $unit
echo "after a reload: $? $(call shop probes.describe) $(call shop probes.variable KEY) $(call shop probes.variable ODD)"
echo 'KEY="unfinished' >>/etc/greenworker/shop.env
systemctl reload $unit 2>/dev/null
echo "reload with a broken file: $? $(state $unit ActiveState) $(says $unit 'shop.env:[0-9]*: expected NAME=VALUE' && echo named)"
sed -i '$d' /etc/greenworker/shop.env
systemctl kill --signal=KILL $unit # rather than wait for that task
until_ has_restarted $unit

echo "doctor: $(cd /root && shown greenworker doctor -C shop -t 5) $(grep -c '^ok *broker.*7391/1' /last)"
echo "reload by name: $(cd / && shown greenworker reload -C shop)"
echo "files of root: $(find /home/alice /var/lib/greenworker/shop -user root -not -path '*/.venv/*' | xargs)"
echo "importers: $(ls /run/importers | xargs -n 1 id -un | xargs)"

# A second run with one more flag, during that reload, and one from another project
pid=$(state $unit MainPID)
echo "more flags: $(shown greenworker service install shop --time-limit 1h) $(grep -c -e '^queues = celery,mail' -e '^time_limit' /etc/greenworker/shop.ini)"
echo "its reload: $([ "$pid" = "$(state $unit MainPID)" ] && echo same process) $(grep -c reloading /last)"
echo "another project: $(cd /opt/shop && shown greenworker service install shop -A shop --user bob) $(grep -c 'belongs to the project' /last)"

echo "with setuid.conf: $(with_drop_in .venv/lib/systemd/system/drop-ins/setuid.conf)"
echo "with the guide's lines: $(with_drop_in /allowed.conf)"
echo "with strict.conf: $(with_drop_in .venv/lib/systemd/system/drop-ins/strict.conf)"

echo "broken second run: $(shown greenworker service install shop -A nothing) $(grep -c '^app = probes' /etc/greenworker/shop.ini)"
echo "# mine" >>/etc/greenworker/shop.ini
cp /etc/greenworker/shop.ini /before.ini
echo "second run: $(shown greenworker service install shop -A probes -c 3) $(cmp /before.ini /etc/greenworker/shop.ini && echo kept)"
echo "uninstall: $(shown greenworker service uninstall shop) $(systemctl is-enabled $unit) $(state $unit ActiveState)"
echo "kept: $(ls -d /etc/greenworker/shop.ini /var/lib/greenworker/shop /etc/systemd/system/$unit.service.d 2>/dev/null | xargs)"

redis-cli -p 7391 shutdown
echo "without a broker: $(shown greenworker service install shop) $(systemctl is-enabled $unit)"
echo "meanwhile: $(state $unit ActiveState), $(state $unit StatusText), $(systemctl list-jobs --no-legend $unit.service | wc -l) jobs"
redis-server --port 7391 --save '' --daemonize yes >/dev/null
echo "once it is back: $(call shop probes.describe)"
redis-cli -p 7391 shutdown
until_ lacks_broker $unit && echo "an outage: shown"
redis-server --port 7391 --save '' --daemonize yes >/dev/null
systemctl stop $unit

# Celery's documented unit, for a user whose group has other members
install -d -o bob /srv/old
cp probes.py /srv/old && chmod 644 /srv/old/probes.py
greenworker() { /opt/greenworker/bin/greenworker "$@" 2>&1; }
cd /root
echo "as root: $(shown greenworker service install other -A probes) $(grep -c -e '--user root' /last)"
echo "from a unit: $(shown greenworker service install old --from celery.service)"
echo "its nodes: $(call old probes.describe --queue w1) $(call old probes.describe --queue exports)"
echo "its secrets are readable: $(reads bob /etc/greenworker/old.env) $(reads carol /etc/greenworker/old.env)"
echo "the old unit: $(systemctl is-enabled celery)"
systemctl stop greenworker@old

# greenworker's own App, on the embedded broker, with senders in another group
install -d -o bob /srv/own
cp /opt/shop/shop.py /srv/own && chmod 644 /srv/own/shop.py
cd /srv/own
echo "embedded: $(shown greenworker service install own -A shop --broker-file-group www-data) $(grep -c "name the same broker" /last)"
systemctl restart greenworker@own
echo "sent by a member: $(runuser -u alice -- /opt/greenworker/bin/greenworker call -C own shop.add 2 2 --wait 2>&1 | tail -n 1)"

# Another user, by an edit
cd /srv/old && chmod 777 . && chmod 666 shop.log
sed -i 's/^user = bob/user = carol/' /etc/greenworker/old.ini
echo "commands meanwhile: $(shown greenworker status -C old) $(grep -c 'service install again' /last)"
echo "a new user: $(shown greenworker service install old) $(ps -o user= -p "$(state greenworker@old MainPID)")"
echo "their secrets are readable: $(reads bob /etc/greenworker/old.env) $(reads carol /etc/greenworker/old.env)"

cd /srv/own
echo 'from greenworker.signals import worker_init as s; import os; s.connect(lambda **_: os._exit(70), weak=False)' >>shop.py
echo "failed start: $(shown greenworker service install exits -A shop) $(systemctl is-enabled greenworker@exits)"
