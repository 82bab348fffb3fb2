# Exports are added, changed and removed below a mounted root. `await` and MARK lines synchronise with the test.
mount_nfs 4.2 / /mnt/root actimeo=1
same "what is served" data "$(ls /mnt/root)"
echo "MARK ready"

await added
sleep 2
same "a new name, without mounting anew" "$(printf 'data\nmore')" "$(ls /mnt/root)"
same "what is in it" inside "$(cat /mnt/root/more/file)"
cd /mnt/root/more || exit 98
exec 9>>file
echo first >&9
check "it may be changed" sync file
echo "MARK written"

await read-only
sleep 2
refused "ro: a new file" "Read-only file system" touch new
refused "ro: an old file" "Read-only file system" sh -c 'echo x >>file'
# A write through an earlier open fails at fsync or close.
sh -c 'echo second >&9; exec sync file' >/tmp/said 2>&1
check "ro: an open from before" grep -q "Read-only file system" /tmp/said
same "ro: it is read on" "$(printf 'inside\nfirst')" "$(head -2 file)"
echo "MARK refused"

await writable
sleep 2
check "rw again" touch new
exec 9>&-
cd / || exit 98
echo "MARK closed"

await removed
sleep 2
same "the name is gone" data "$(ls /mnt/root)"
refused "and so are its files" "" cat /mnt/root/more/file
check "another export goes on" cat /mnt/root/data/other
umount -l /mnt/root
finish
