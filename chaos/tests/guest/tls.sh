# A TLS client of a server that offers TLS, and requires it from `await required` on. SERVER exports /data, /sealed for
# TLS clients, and /farm for certificates of *.farm.example. Data that may cross the network in plaintext contains
# `spoken`, and data that must not contains `unheard`.
. /run/lab/tlshd.sh
named cache.example unlisted.example
address=$SERVER
mkdir -p /mnt/none
cold() { echo 3 >/proc/sys/vm/drop_caches; }

# Mounts of one server share connections, so mounts that must be rejected are tried while nothing is mounted.
# stays_out NAME PATTERN WHAT OPTIONS
stays_out() { refused "$1" "$2" timeout 40 mount -t nfs -o "vers=4.2,proto=tcp,timeo=50,retrans=2,$4" "$3" /mnt/none; }

trust_ca farm
show render7
mount_nfs 4.2 /data /mnt/clear
same "in the clear" "spoken to all" "$(cat /mnt/clear/spoken)"
umount /mnt/clear
stays_out "in the clear, where it is not allowed" "No such file" "$address:/sealed" xprtsec=none
stays_out "in the clear, where a certificate is wanted" "No such file" "$address:/farm" xprtsec=none
stays_out "encrypted, without a certificate where one is wanted" "No such file" cache.example:/farm xprtsec=tls

: >/run/tls/log
stays_out "a name that the certificate lacks" "denied" unlisted.example:/data xprtsec=tls
explained "tlshd reports the wrong name" "owner unexpected"
trust_ca other-ca
stays_out "a server whose authority is unknown" "denied" cache.example:/data xprtsec=tls
explained "tlshd reports the unknown CA" "signer not found"
trust_ca farm
date -s "+60 days" >/dev/null
stays_out "a server whose certificate has expired" "denied" cache.example:/data xprtsec=tls
explained "tlshd reports the expiry" expired
date -s "-60 days" >/dev/null

show desktop
stays_out "a certificate with another name" "No such file" cache.example:/farm xprtsec=mtls
show unknown
stays_out "a client whose authority is unknown" "denied" cache.example:/data xprtsec=mtls
show expired
stays_out "a client whose certificate has expired" "denied" cache.example:/data xprtsec=mtls
show render7

SERVER=cache.example
for security in tls mtls; do
	mount_nfs 4.2 /data /mnt/data "xprtsec=$security,nconnect=2"
	check "$security: the mount is encrypted" grep -q "/mnt/data .*xprtsec=$security," /proc/mounts
	cd "/mnt/data/unheard" || exit 98
	same "$security: a large file" "$DIGEST" "$(md5sum <large)"
	cold
	cat large >/tmp/large
	cat /tmp/large >"large-$security"
	for number in $(seq 30); do seq "$number" $((number * number)) >"small-$security-$number"; done
	cold
	check "$security: what was written is read" cmp /tmp/large "large-$security"
	same "$security: small files" "$(for number in $(seq 30); do seq "$number" $((number * number)); done | md5sum)" \
		"$(for number in $(seq 30); do cat "small-$security-$number"; done | md5sum)"
	cd / && umount /mnt/data
done
mount_nfs 4.2 /farm /mnt/farm xprtsec=mtls
same "a certificate with the right name" "unheard of" "$(cat /mnt/farm/unheard/of)"
umount /mnt/farm
mount_nfs 4.2 /sealed /mnt/sealed xprtsec=tls
mount_nfs 3 /data /mnt/old xprtsec=tls
for mount in sealed old; do same "$mount: a file" "unheard of" "$(cat /mnt/$mount/unheard/of)"; done
echo "MARK offered"

await required
cold
same "a TLS client still reads" "unheard of" "$(cat /mnt/sealed/unheard/of)"
check "a TLS client still writes" sh -c 'echo more >>/mnt/sealed/unheard/of'
same "NFSv3 still works" "$DIGEST" "$(md5sum </mnt/old/unheard/large)"
stays_out "in the clear, where all must encrypt" "denied" "$address:/data" xprtsec=none
umount /mnt/old /mnt/sealed
finish
