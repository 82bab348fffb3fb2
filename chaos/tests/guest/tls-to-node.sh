# A client with one connection to a node that uses kernel TLS.
. /run/lab/tlshd.sh
named cache.example
trust_ca farm
SERVER=cache.example
mount_nfs 4.2 /data /mnt/data xprtsec=tls
cd /mnt/data || exit 98
same "a large file" "$DIGEST" "$(md5sum <large)"
echo "MARK mounted"
await looked
cat large >copy
echo 3 >/proc/sys/vm/drop_caches
check "what was written is read" cmp large copy
mkdir small
for number in $(seq 60); do seq "$number" $((number + 9)) >"small/$number"; done
echo 3 >/proc/sys/vm/drop_caches
same "small files" "$(for number in $(seq 60); do seq "$number" $((number + 9)); done | md5sum)" \
	"$(for number in $(seq 60); do cat "small/$number"; done | md5sum)"
cd / && check "it leaves" umount /mnt/data
finish
