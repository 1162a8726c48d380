. /helpers.sh
install() { shown greenworker service install "$@"; }
view() { shown as "$1" $venv/bin/python manage.py shell -c 'from shop.tasks import view; view()' >/dev/null; tail -n 1 /last; }

useradd --create-home alice
start_redis

project celery celery
echo KEY=1 >.env
echo "celery: $(install celery -A proj -Q celery,mail) $(said 'consumes their default queue') $(web www-data)"
echo "its test task: $(said 'service has accepted it')"
echo "unread .env: $(said 'reads /srv/celery/.env')"
echo "another queue: $(install celery -Q mail) $(said 'default queue is celery.*-Q celery,mail')"
echo "another broker: $(install celery -Q celery -b redis://127.0.0.1:7391/2) $(said '7391/1, but the service reads.*7391/2')"
echo "the doctor: $(shown greenworker doctor -C celery -t 3) $(said 'senders.*7391/1')"
echo "another name of the broker: $(install celery -b redis://localhost:7391/1 --environment-file .env) $(said 'reads /srv')"
echo "another prefix: $(install celery -b redis://127.0.0.1:7391/1 --broker-global-keyprefix shop:) $(said "the service's is 'shop:'") $(said 'name the same broker')"
echo "the doctor after it: $(shown greenworker doctor -C celery -t 3 >/dev/null; tr -s ' \n' ' ' </last | grep -c 'serializers were not checked')"
echo "a key: $(install signed -A proj -c 2 --processes 2 --security-keys $(printf %064d 0)) $(said 'refuses it (not signed')"
echo "left behind: $(redis-cli -p 7391 -n 1 --scan | grep -c -e greenworker.install -e '\.dead')"
systemctl stop greenworker@celery greenworker@signed

project django django
as alice $venv/bin/python manage.py shell -c 'from shop.tasks import add; add.enqueue(1, 1)' >/dev/null 2>&1
echo "django: $(install django) $(said 'default queue, default') $(cp /last /notes && view alice)"
echo "its test task in Django: $(grep -c 'service has accepted it' /notes)"
echo "its concurrency: $(grep '^concurrency' /etc/greenworker/django.ini)"
runuser -u alice -- $(sed -n 's/.*for a while, as alice: //p' /notes) >/drained 2>&1 &
until_ grep -qs 'add.*succeeded' /drained && echo "a task from before: has run"
kill $! && wait
rm -r /home/alice/.local
echo "another user: $(view www-data | grep -c -e '--broker-file-group') $(shown as www-data $venv/bin/python manage.py check)"
echo "with their group: $(install django --broker-file-group www-data) $(view www-data)"
echo "a command without -C: $(shown as alice $venv/bin/python manage.py greenworker status -t 3) $(said django@)"
echo "other brokers: $(find /home /var/www -name broker.db 2>/dev/null | wc -l)"
echo "more at once: $(install django -c 100) $(install django) $(grep '^concurrency' /etc/greenworker/django.ini)"
systemctl stop greenworker@django

project own own
echo "own app: $(install own -A proj) $(said 'service has accepted it') $(web alice)"
echo "a second service: $(install second -A proj) $(said 'own/broker.db, but the service reads') $(web alice)"
systemctl stop greenworker@second
echo "a broker as a flag: $(install own -b redis://127.0.0.1:7391/3 --result-backend redis://127.0.0.1:7391/3) $(web alice)"
project own staging
echo "another checkout: $(web alice | grep -c '/home/alice/.*broker.db does not exist')"
echo "uninstalled: $(shown greenworker service uninstall own) $(ls /etc/greenworker | grep -c own.project)"

project own named
redis_ini 4 >proj.ini
echo "its own file: $(install named -A proj -c 7) $(web www-data) $(says greenworker@named 'Senders read' || echo quiet)"
systemctl stop greenworker@named
project django site
redis_ini 6 >site.ini
echo 'TASKS["default"]["OPTIONS"] = {"config": "/srv/site/site.ini"}' >>mysite/settings.py
echo "the file in OPTIONS: $(install site) $(view www-data)"
systemctl stop greenworker@site
