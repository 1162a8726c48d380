# Runs in the container. Prints one `label: outcome` line for each check that test_upgrade.py makes.
export LD_LIBRARY_PATH=/opt/python/lib
unit=greenworker@shop
ini=/etc/greenworker/shop.ini
runs=/var/lib/greenworker/shop/runs
packages=$(echo /opt/greenworker/lib/python3*/site-packages)
greenworker() { runuser -u greenworker -- /opt/greenworker/bin/greenworker "$@" -C $ini >>/transcript 2>&1; echo $?; }
until_() { for _ in $(seq 900); do "$@" && return; sleep 0.1; done; echo "never: $*"; return 1; }
count() { cat $runs 2>/dev/null | grep -c "^$1"; }
has_run() { [ "$(count "$1")" -ge "$2" ]; }
wait_for_runs() { until_ has_run "$1" $(($(count "$1") + 30)); }
# What pip does. The service keeps running meanwhile.
install_package() {
    mv "$packages/greenworker" "$(mktemp -d)"
    cp -r "/versions/$1/greenworker" "$packages"
}
install_unit() { cp "/versions/$1/systemd/greenworker@.service" /etc/systemd/system && systemctl daemon-reload; }
# The manual's steps. Prints their exit codes.
switch() {
    install_package "$2"
    checked=$(greenworker check-config --import)
    wait_for_runs "$1"
    systemctl restart $unit
    restarted=$?
    wait_for_runs "$2"
    echo "$checked $restarted $(greenworker doctor -t 10)"
}
finish() {
    echo "--- journal"
    cat /transcript
    journalctl -u $unit --no-pager -o cat | grep -v -e ' succeeded' -e ' received'
}
trap finish EXIT

cd /opt/shop
useradd --no-create-home --groups greenworker producer
install_package old && install_unit old
systemctl start $unit
# The sender keeps the old version.
runuser -u producer -- env PYTHONPATH=/versions/old GREENWORKER_CONFIG=$ini /opt/greenworker/bin/python traffic.py >/sent &
sender=$!
wait_for_runs old

echo "upgrade: $(switch old new)"
install_unit new
systemctl restart $unit && wait_for_runs new && systemctl reload $unit && wait_for_runs new
echo "the new unit: $?"
# The service reads the host's boot id, and this shell the container's. The doctor of 0.12.0 takes it for dead then.
umount /proc/sys/kernel/random/boot_id
echo "rollback: $(switch new old)"

touch /enough
wait $sender
echo "the sender: $?"
echo "sent: $(cat /sent)"
until_ has_run "" "$(cat /sent)"
echo "restarts by systemd: $(journalctl -u $unit -o cat | grep -c 'Scheduled restart')"
systemctl stop $unit
echo "tracebacks: $(journalctl -u $unit -o cat | grep -c Traceback)"
echo "taken for dead: $(journalctl -u $unit -o cat | cat - /transcript | grep -c 'dead consumer')"
echo "runs: $(cut -d ' ' -f 2 $runs | sort -n | xargs)"
