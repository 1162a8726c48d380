. /helpers.sh
unit=greenworker@hooks
packages=$(echo $venv/lib/python3*/site-packages)
use() { mv $packages/greenworker "$(mktemp -d)" && cp -r /versions/$1/greenworker $packages; }
runs=/srv/hooks/runs
has_run() { [ "$(wc -l <$runs)" -ge "$1" ]; }
wait_for_runs() { until_ has_run $(($(wc -l <$runs) + 50)); }
# Print where the tasks run, once those of the previous worker are done.
places() { wait_for_runs && tail -n 20 $runs | cut -d ' ' -f 2 | sort -u | xargs; }
# The doctor proposes nothing while the machine is busy.
has_proposal() {
    rm -f next.ini
    shown greenworker doctor -C hooks --write next.ini >/dev/null
    grep -qs '^concurrency' next.ini
}
processes() { state $unit MainPID && pgrep --parent "$(state $unit MainPID)"; }
asks_for_a_number='doctor-.*concurrency.*expected a number'

useradd --create-home alice
start_redis
cp -r /projects/hooks /srv && touch $runs && chown -R alice: /srv/hooks && cd /srv/hooks

# The steps of 0.12.0's migration guide
use old
echo "installed: $(shown greenworker service install hooks -A proj -c 4)"
as alice $venv/bin/python proj.py >/sent &
sender=$!
echo "like prefork: $(places)"
until_ has_proposal
sed '1,/add it to the service with/d; s/^sudo //; s/&& sudo /\&\& /' /last >/commands
echo "its file: $(grep '^[a-z[]' next.ini | xargs)"
echo "added: $(shown sh -e /commands)"
echo "with its file: $(places)"

use new
before=$(processes)
echo "checked: $(shown greenworker check-config -C hooks --import) $(said "$asks_for_a_number")"
echo "reloaded: $(shown systemctl reload $unit) $(until_ says $unit "$asks_for_a_number" && echo said)"
echo "after the refusal: $(places) $([ "$(processes)" = "$before" ] && echo in the same processes)"

# The changelog's steps
sed -i 's/^concurrency = auto/concurrency = 50/; /^min_concurrency/d' /etc/greenworker/hooks.ini.d/doctor-*.ini
echo "checked again: $(shown greenworker check-config -C hooks --import)"
echo "restarted: $(shown systemctl restart $unit) $(until_ says $unit '50 slots' && echo with 50 slots)"
echo "after the upgrade: $(places)"

touch /enough
wait $sender
echo "sent: $(cat /sent)"
until_ has_run "$(cat /sent)"
systemctl stop $unit
echo "runs: $(cut -d ' ' -f 1 $runs | sort -n | xargs)"
echo "tracebacks: $(journalctl -u $unit -o cat | grep -c Traceback)"
