# Services that 0.11.0 has installed, with tasks that wait on their embedded brokers
. /helpers.sh
install() { shown greenworker service install "$@"; }

useradd --create-home alice
start_redis

packages=$(echo $venv/lib/python3*/site-packages)
use() { rm -r $packages/greenworker && cp -r /versions/$1/greenworker $packages; }
use old
project own before
redis_ini 5 >proj.ini
echo "previous release: $(install before -A proj)"
systemctl stop greenworker@before
waiting=$(greenworker call -C before add 2 3 | tail -n 1)
use new
systemctl start greenworker@before && until_ consumes greenworker@before
echo "installed again: $(install before) $(said 'before/broker.db.*--worker-base-config /srv/before/proj.ini')"
echo "its waiting task: $(shown greenworker task -C before $waiting) $(said SUCCESS)"
echo "with that advice: $(install before --worker-base-config /srv/before/proj.ini) $(web alice)"
