. /helpers.sh
unit=greenworker@shop
where() { greenworker call -C shop where --wait --timeout 30 | tail -n 1; }
deploy() { ln -sfn releases/$1 /srv/shop/$link && systemctl reload $unit; }
forget() { greenworker service uninstall shop >/dev/null; rm /etc/greenworker/shop.*; }

useradd --create-home alice
for release in one two; do
    cp -r /projects/own/. /srv/shop/releases/$release
done
find /srv/shop -name __pycache__ -prune -exec rm -r {} + # as uv leaves it
chown -hR alice: /srv/shop

# A script, in which nothing tells of the link
link=current
ln -s releases/one /srv/shop/current
cd /srv/shop/releases/one
echo "from a script: $(shown .venv/bin/greenworker service install shop -A proj) $(where)"
.venv/bin/greenworker status -C shop >/dev/null
echo "files of root: $(find /srv/shop/releases -user root | xargs)"
deploy two
echo "after a deploy: $? $(where)"
echo "a web process of the old release: $(as alice .venv/bin/python proj.py)"
forget
rm /srv/shop/current

# As sudo su does it: the shell that has entered the link is a distant ancestor.
link=live
ln -s releases/one /srv/shop/live
cd /srv/shop/live
echo "from another shell: $(shown sh -c 'env -u PWD sh -c "$(pwd -P)/.venv/bin/greenworker service install shop -A proj; exit"; exit')"
deploy two
echo "after its deploy: $? $(where)"
