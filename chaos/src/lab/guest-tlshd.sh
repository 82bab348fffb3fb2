# Starts tlshd, which performs TLS handshakes for the guest's kernel on mounts with xprtsec=tls or mtls (RFC 9289). It
# rereads the trusted CA and the client certificate for each connection.
mkdir /run/tls
cat >/run/tls/config <<CONFIG
[authenticate.client]
x509.truststore=/run/tls/authority
x509.certificate=/run/tls/certificate
x509.private_key=/run/tls/key
CONFIG
# The kernel loads cipher modules on demand, and would search the host's modules for them.
printf '#!/bin/sh\nexec modprobe -d /run/kmod "$@"\n' >/run/tls/modprobe
chmod +x /run/tls/modprobe
echo /run/tls/modprobe >/proc/sys/kernel/modprobe
modprobe -d /run/kmod tls
/run/lab/ld-linux-x86-64.so.2 --library-path /run/lab /run/lab/tlshd --stderr --config /run/tls/config 2>>/run/tls/log &

# named NAME…: sets the host names of $SERVER. tlshd requires the mounted name to be in the certificate.
named() {
	{ cat /etc/hosts; echo "$SERVER $*"; } >/run/tls/hosts
	mount --bind /run/tls/hosts /etc/hosts
}

# trust_ca NAME: selects the trusted CA for server certificates.
trust_ca() { cp "/run/lab/$1.pem" /run/tls/authority; }

# show NAME: selects the client certificate.
show() {
	cp "/run/lab/$1.pem" /run/tls/certificate
	install -m 600 "/run/lab/$1.key" /run/tls/key
}

# explained NAME PATTERN: tlshd's log since the previous check must match PATTERN.
explained() {
	if grep -Eq "$2" /run/tls/log; then ok "$1"; else bad "$1" "tlshd said '$(tail -n 5 /run/tls/log | tr '\n' ' ')', not $2"; fi
	: >/run/tls/log
}
