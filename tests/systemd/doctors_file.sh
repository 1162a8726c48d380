. /helpers.sh
unit=greenworker@hooks
packages=$(echo $venv/lib/python3*/site-packages)
use() { mv $packages/greenworker "$(mktemp -d)" && cp -r /versions/$1/greenworker $packages; }
runs=/srv/hooks/runs
has_run() { [ "$(wc -l <$runs)" -ge "$1" ]; }
wait_for_runs() { until_ has_run $(($(wc -l <$runs) + 50)); }
# Print where the tasks run, once those of the previous worker are done.
places() { wait_for_runs && tail -n 20 $runs | cut -d ' ' -f 2 | sort -u | xargs; }

useradd --create-home alice
start_redis
cp -r /projects/hooks /srv && touch $runs && chown -R alice: /srv/hooks && cd /srv/hooks

# The steps of 0.11.0's migration guide
use old
echo "installed: $(shown greenworker service install hooks -A proj -c 4 --isolation process)"
as alice $venv/bin/python proj.py >/sent &
sender=$!
echo "like prefork: $(places)"
shown greenworker doctor -C hooks --write next.ini >/dev/null
sed '1,/add it to the service with/d; s/^sudo //; s/&& sudo /\&\& /' /last >/commands
echo "its file: $(grep '^[a-z[]' next.ini | xargs)"
echo "added: $(shown sh -e /commands)"
wait_for_runs

use new
echo "checked: $(shown greenworker check-config -C hooks --import)"
systemctl restart $unit
echo "after the upgrade: $(places)"

# The changelog's steps
echo "installed again: $(shown greenworker service install hooks)"
sed -i 's/^isolation = auto/isolation = green/' /etc/greenworker/hooks.ini.d/doctor-*.ini
systemctl reload $unit
echo "after saying yes: $(places)"

touch /enough
wait $sender
echo "sent: $(cat /sent)"
until_ has_run "$(cat /sent)"
systemctl stop $unit
echo "runs: $(cut -d ' ' -f 1 $runs | sort -n | xargs)"
echo "tracebacks: $(journalctl -u $unit -o cat | grep -c Traceback)"
