. /helpers.sh
celery="$venv/bin/python -m celery"
call() { greenworker call -C "$@" --wait --timeout 30 | tail -n 1; }
unit() { { printf '[Service]\nUser=alice\nWorkingDirectory=/srv/shop\nEnvironment=LD_LIBRARY_PATH=%s\n' $LD_LIBRARY_PATH; cat; } >/etc/systemd/system/$1.service; }
from() { shown greenworker service install $1 --from celery-$1 "${@:2}"; }
setting() { sed -n "s/^$1 = //p" ${2:-/last} | xargs; }

useradd --create-home alice
start_redis
cp -r /projects/celery /srv/shop && chown -R alice: /srv/shop
mkdir /etc/shop
printf secret >/etc/shop/key
echo 'SENDER="Shop" <a@b>' >/etc/shop/one.env
printf 'CELERYD_REGION=north\nOPTS="-Q celery,mail"\n' >/etc/shop/two.env
printf 'export SHOP_BROKER=redis://127.0.0.1:7391/2\nOPTS="-Q celery,hooks -c 1"\n' >/etc/shop/vars

unit celery-plain <<END
EnvironmentFile=-/etc/shop/*.env
Environment=KEY_FILE=%d/key DATA=%S/shop "LINES=one\ntwo"
LoadCredential=key:/etc/shop/key
RuntimeDirectory=shop
TimeoutStopSec=10min
Nice=5
CPUQuota=150%
MemoryMax=1G
ExecStartPre=/bin/true
ExecStart=$celery -A proj worker \$OPTS
END
unit celery-script <<END
ExecStart=/bin/bash -c 'source /etc/shop/vars; $celery -A proj worker \$OPTS'
END
unit celery-two <<END
Type=oneshot
RemainAfterExit=yes
ExecStart=$celery -A proj worker --detach -Q first
ExecStart=/bin/sh -c 'exec $celery -A proj worker --detach -Q second -c \${N:-3}'
END
unit celery-missing <<END
EnvironmentFile=/nowhere
ExecStart=$celery -A proj worker
END
mkdir /etc/systemd/system/celery-plain.service.d
printf '[Service]\nMemoryMax=\n' >/etc/systemd/system/celery-plain.service.d/more-memory.conf
systemctl daemon-reload
cd /root

echo "no such unit: $(from nothing) $(said 'expected an installed unit')"
echo "a missing file: $(from missing --dry-run) $(said /nowhere)"
echo "two commands: $(from two --dry-run) $(setting queues) $(setting concurrency)"
echo "a stopped script: $(from script) $(said 'it is not running')"

systemctl start celery-script celery-plain
until_ pgrep -u alice -f 'celery,hooks' >/dev/null
echo "a running script: $(from script) $(setting queues /etc/greenworker/script.ini) $(call script variables SHOP_BROKER --queue hooks)"
systemctl stop celery-script greenworker@script

echo "plain: $(from plain) $(said 'lines of celery-plain.service: ExecStartPre=\.')"
echo "its test task: $(said 'service has accepted it')"
eval "$(sed -n "s/.*Stop Celery's worker: *//p" /last | sed 's/sudo //g')" 2>/dev/null
echo "the old unit: $(state celery-plain ActiveState)"
echo "its settings: $(setting shutdown_timeout /etc/greenworker/plain.ini) $(setting queues /etc/greenworker/plain.ini) $(state greenworker@plain Nice)"
echo "its limits: $(state greenworker@plain CPUQuotaPerSecUSec) $(state greenworker@plain MemoryMax)"
echo "its slots: $(says greenworker@plain "pool .*, $(nproc) slots" && echo "as in Celery")"
echo "its variables: $(call plain variables SENDER CELERYD_REGION DATA LINES)"
echo "its files: $(call plain read KEY_FILE)"
echo "its reload: $(shown systemctl reload greenworker@plain)"
