# What the scripts for `greenworker service` share. Each prints one `label: outcome` line for each check of its test.
export LD_LIBRARY_PATH=/opt/python/lib
venv=/opt/greenworker
greenworker() { $venv/bin/greenworker "$@" 2>&1; }
# Run a command, show its output in the transcript, and print its exit code.
shown() { echo "\$ $*" >>/transcript; "$@" >/last 2>&1; local code=$?; cat /last >>/transcript; echo $code; }
said() { tr '\n' ' ' </last | grep -q -e "$1" && echo said || echo "not said"; }
as() { runuser -u "$1" -- "${@:2}"; }
state() { systemctl show "$1" -P "$2"; }
until_() { for _ in $(seq 600); do "$@" && return; sleep 0.1; done; echo "never: $*"; return 1; }
says() { journalctl -u "$1" -o cat --no-pager | grep -q -- "$2"; }
consumes() { [[ $(state "$1" StatusText) = [0-9]* ]]; }
reads() { as "$1" cat "$2" >/dev/null 2>&1 && echo yes || echo no; }
start_redis() { redis-server --port 7391 --save '' --daemonize yes >/dev/null; }
# For the samples in /projects: give one to alice, send a task from it as a user, and write its INI file.
project() { cp -r /projects/$1 /srv/$2 && chown -R alice: /srv/$2 && cd /srv/$2; }
web() { as "$1" $venv/bin/python proj.py "${@:2}" 2>&1 | tail -n 1; }
redis_ini() { printf '[broker]\nurl = redis://127.0.0.1:7391/%s\n[results]\nurl = redis://127.0.0.1:7391/%s\n' $1 $1; }
finish() {
    echo "--- journal"
    cat /transcript
    journalctl -u 'greenworker@*' -u 'celery*' --no-pager -o cat
}
trap finish EXIT
