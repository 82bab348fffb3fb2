# A client that reopens the same thousand files, whose combined digest is DIGEST. Without noatime, a program that
# requests atime, as cat does, would fetch it from the server after each first read.
# Directories have no delegations, so their timeout must outlast the passes, however slow those are.
mount_nfs 4.2 /data /mnt/data noatime,acdirmin=3600,acdirmax=3600
cd /mnt/data || exit 98
# Generate the names, because listing the directory would cost an RPC.
files=$(seq -f 'set/%g' 0 999)
read_all() { cat $files | md5sum | cut -d ' ' -f 1; }
same "first read pass" "$DIGEST" "$(read_all)"
# On a busy machine, the first pass takes so long that the client returns unused delegations.
same "repeated read pass" "$DIGEST" "$(read_all)"
# This caches the directories on the client too.
same "file count" 1000 "$(ls -l set | grep -c '^-')"
echo "MARK known"
await again
same "read pass under delegations" "$DIGEST" "$(read_all)"
same "each file's own attributes" 1000 "$(stat -c %s $files | wc -l)"
echo "MARK read"
await lost
same "read pass after lease expiry" "$DIGEST" "$(read_all)"
# The client trusts its delegations until a reply tells it that they are gone, and its reconnection may be delayed.
check "reconnection" stat -f /mnt/data
sleep 5
echo "MARK back"
await change
# To the server, this mount is another client.
PORT=$OTHER_PORT mount_nfs 3 /data /mnt/three
begin=$(date +%s%N)
printf changed >/mnt/three/set/500
echo "another client's change took $((($(date +%s%N) - begin) / 1000000)) ms"
same "another client's change is visible" "changed" "$(cat set/500)"
cd /
check "unmount" umount /mnt/three /mnt/data
finish
