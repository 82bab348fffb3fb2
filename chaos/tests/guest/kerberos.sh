# Two users of one machine authenticate with Kerberos to a cluster in which a node fails. /sealed accepts krb5p, krb5i
# and krb5. Data that must not cross the network in plaintext contains `unheard`.
. /run/lab/gssd.sh
trap '[ $? = 0 ] || tail -n 100 /run/gss/log' EXIT
address=$SERVER SERVER=cache.example
for user in daemon bin; do check "$user has a ticket" ticket "$user"; done
mkdir -p /mnt/none

refused "a mount without Kerberos is refused" "not permitted|denied" mount -t nfs -o vers=4.2,proto=tcp,sec=sys "$SERVER:/sealed" /mnt/none
mount_nfs 4.2 /sealed /mnt/found
check "a mount negotiates the security flavor" grep -q "/mnt/found .*sec=krb5p," /proc/mounts
umount /mnt/found
# The balancer spreads the connections over several nodes, which relay to the home node. Only krb5p reads secret data.
for security in krb5 krb5i krb5p; do
	mount_nfs 4.1 /sealed /mnt/many "sec=$security,nconnect=4"
	for turn in 1 2 3 4; do
		echo 3 >/proc/sys/vm/drop_caches
		same "$security: a file for all, $turn" "spoken to all who prove who they are" "$(as 1 cat /mnt/many/all)"
		[ "$security" != krb5p ] || same "a large file, $turn" "$DIGEST" "$(as 1 md5sum /mnt/many/large | cut -d' ' -f1)"
	done
	umount /mnt/many
done

mount_nfs 4.2 /sealed /mnt/sealed sec=krb5p
for user in daemon bin; do
	id=$(id -u "$user")
	same "$user reads their own file" "$user's unheard words" "$(as "$id" cat "/mnt/sealed/$user")"
	check "$user writes" as "$id" sh -c "echo unheard >/mnt/sealed/of-$user && chmod 600 /mnt/sealed/of-$user"
done
# With Kerberos, Linux sends the group by name.
same "the group before chgrp" 0 "$(as 1 stat -c %g /mnt/sealed/daemon)"
check "chgrp" as 1 chgrp daemon /mnt/sealed/daemon
same "the group after chgrp" 1 "$(as 1 stat -c %g /mnt/sealed/daemon)"
refused "daemon cannot read bin's file" "denied" as 1 cat /mnt/sealed/bin
refused "bin cannot read daemon's file" "denied" as 2 cat /mnt/sealed/daemon
refused "another user cannot read a newly written file" "denied" as 2 cat /mnt/sealed/of-daemon
refused "root has no ticket, and is nobody" "denied" cat /mnt/sealed/daemon
refused "a user without a ticket cannot read" "denied" as 5 cat /mnt/sealed/all

# goes_on COMMAND...: retries a denied command for up to ten seconds. If the balancer sends the creation of a user's GSS
# context to a node that has just failed, Linux denies access. Any other error is a failure.
goes_on() {
	tries=0
	until refusal=$("$@" 2>&1 >/dev/null); do
		tries=$((tries + 1))
		case $refusal in *denied*) [ "$tries" -le 100 ] || return 1 ;; *) return 1 ;; esac
		sleep 0.1
	done
}
# Appends a line unless an earlier try has. A denied write is reported by close, whose result tee checks and a shell ignores.
append=': >>"$2" && last=$(tail -n 1 "$2") && { [ "$last" = "$1" ] || echo "$1" | tee -a "$2"; }'
# work USER: repeatedly writes a line and reads the files.
work() {
	id=$(id -u "$1") count=0
	while [ ! -e /run/lab/stop ]; do
		count=$((count + 1))
		goes_on as "$id" sh -c "$append" - "$count" "/mnt/sealed/log-$1" || echo "FAIL $1 writes on: line $count: $refusal"
		goes_on as "$id" sh -c "test \"\$(cat /mnt/sealed/$1)\" = \"$1's unheard words\"" ||
			echo "FAIL $1 continues to read: line $count: $refusal"
		echo "did $1 $count"
		sleep 0.1
	done
}
work daemon &
work bin &
echo "MARK works"
await stop
wait %2 %3
for user in daemon bin; do
	id=$(id -u "$user")
	same "$user lost no write" "$(as "$id" grep -c . "/mnt/sealed/log-$user")" "$(as "$id" tail -n 1 "/mnt/sealed/log-$user")"
done
umount /mnt/sealed
finish
