. /helpers.sh
install() { shown greenworker service install shop "$@"; }
unit=greenworker@shop
is_crashing() { [[ $(state $unit StatusText) = *crashing* ]]; }
has_failed() { [[ $(state $unit StatusText) = *"failed to start"* ]]; }

useradd --create-home --gid users alice
useradd --create-home --gid users bob
cp -r /projects/own /srv/shop && chown -R alice: /srv/shop && cd /srv/shop
mkdir /etc/greenworker
echo 'LOGIN=CORP\svc' >/etc/greenworker/shop.env

echo "an ambiguous line: $(install -A proj) $(said 'shop.env:1: python-dotenv')"
echo 'KEY=secret' >/etc/greenworker/shop.env
echo "first run: $(install -A proj -Q celery,mail --gid mail --umask 027)"
echo "its secrets are readable: $(reads alice /etc/greenworker/shop.env) $(reads bob /etc/greenworker/shop.env)"
echo "modes: $(stat -c %a /var/lib/greenworker/shop /var/lib/greenworker/shop/broker.db | xargs)"
echo "list: $(greenworker service list | tail -n 1 | tr -s ' ')"
echo "with HTTP: $(install --http-listen 127.0.0.1:7392) $( (echo >/dev/tcp/127.0.0.1/7392) 2>/dev/null && echo listens)"
echo "another umask: $(install --umask 077) $(state $unit Group) $(state $unit UMask)"
greenworker service uninstall shop >/dev/null
echo "list afterwards: $(greenworker service list | grep -c 'shop *not installed')"
echo "installed again: $(install) $(state $unit Group) $(state $unit UMask)"
echo "with a group: $(install --broker-file-group www-data) $(as www-data $venv/bin/python proj.py 2>&1 | tail -n 1)"
echo "its user, who is no member: $(as alice $venv/bin/python proj.py 2>&1 | tail -n 1) $(reads bob /etc/greenworker/shop.env)"
start_redis
echo "a failed reload: $(install -b redis://nobody:wrong@127.0.0.1:7391/0) $(grep -c wrong /etc/greenworker/shop.ini)"
echo "a failed restart: $(install -b redis://nobody:wrong@127.0.0.1:7391/0 --umask 007) $(until_ consumes $unit && state $unit UMask)"
as alice sh -c 'umask 077; echo KEY=secret >.env'
echo "a private .env: $(install --environment-file .env) $(said 'chgrp www-data /srv/shop/.env')"
install --environment-file /etc/greenworker/shop.env >/dev/null

echo 'LOGIN=CORP\svc' >>/etc/greenworker/shop.env
systemctl restart $unit && until_ consumes $unit
echo "an ambiguous line later: $(says $unit 'shop.env:2: python-dotenv' && echo logged)"

echo 'import os; os._exit(1)' >>proj.py
kill -KILL $(ps -o pid= --ppid "$(state $unit MainPID)")
until_ is_crashing && echo "a crash loop: shown"
systemctl restart --no-block $unit
until_ has_failed && echo "a loop of failed starts: shown"

cp -r /projects/own /srv/plain && chown -R bob: /srv/plain && cd /srv/plain
printf '[worker]\napp = proj\ndirectory = /srv/plain\nuser = bob\n' >/etc/greenworker/plain.ini
echo "a file written by hand: $(shown greenworker service install plain) $(as bob $venv/bin/python proj.py 2>&1 | tail -n 1)"
