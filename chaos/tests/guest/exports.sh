# Exports are added, changed and removed below a mounted root. `await` and MARK lines synchronise with the test.
mount_nfs 4.2 / /mnt/root actimeo=1
same "the initial exports are listed" data "$(ls /mnt/root)"
echo "MARK ready"

await added
sleep 2
same "a new export appears without a remount" "$(printf 'data\nmore')" "$(ls /mnt/root)"
same "the new export is readable" inside "$(cat /mnt/root/more/file)"
cd /mnt/root/more || exit 98
exec 9>>file
echo first >&9
check "the new export is writable" sync file
echo "MARK written"

await read-only
sleep 2
refused "ro: a new file" "Read-only file system" touch new
refused "ro: an old file" "Read-only file system" sh -c 'echo x >>file'
# A write through an earlier open fails at fsync or close.
sh -c 'echo second >&9; exec sync file' >/tmp/said 2>&1
check "ro: an earlier open" grep -q "Read-only file system" /tmp/said
same "ro: reads continue" "$(printf 'inside\nfirst')" "$(head -2 file)"
echo "MARK refused"

await writable
sleep 2
check "rw again" touch new
exec 9>&-
cd / || exit 98
echo "MARK closed"

await removed
sleep 2
same "the removed export is not listed" data "$(ls /mnt/root)"
refused "files of the removed export are inaccessible" "" cat /mnt/root/more/file
check "another export still works" cat /mnt/root/data/other
umount -l /mnt/root
finish
