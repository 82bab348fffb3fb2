# Starts rpc.gssd, which authenticates users for the guest's kernel (RFC 2203). The machine keytab is /run/lab/machine.
mkdir -p /run/gss/pipes /run/gss/tickets
export KRB5_CONFIG=/run/lab/krb5.conf
# The kernel loads cipher modules on demand, and would search the host's modules for them.
printf '#!/bin/sh\nexec modprobe -d /run/kmod "$@"\n' >/run/gss/modprobe
chmod +x /run/gss/modprobe
echo /run/gss/modprobe >/proc/sys/kernel/modprobe
modprobe -d /run/kmod rpcsec_gss_krb5
{ cat /etc/hosts; echo "$SERVER cache.example"; echo "$(ip -4 -o address show eth0 | sed 's/.* inet \([0-9.]*\).*/\1/') $(hostname).example $(hostname)"; } >/run/gss/hosts
mount --bind /run/gss/hosts /etc/hosts
mount -t rpc_pipefs none /run/gss/pipes
# Do not search for other users' keys.
install -m 600 /run/lab/machine /run/gss/machine
rpc.gssd -f -vv -p /run/gss/pipes -k /run/gss/machine -d /run/gss/tickets:/tmp >/run/gss/log 2>&1 &

# ticket USER: obtains a ticket for that local user, whose key is in /run/lab/users.
ticket() {
	_id=$(id -u "$1")
	install -m 600 -o "$_id" /run/lab/users "/run/gss/$1"
	as "$_id" kinit -k -t "/run/gss/$1" -c "FILE:/tmp/krb5cc_$_id" "$1"
}
