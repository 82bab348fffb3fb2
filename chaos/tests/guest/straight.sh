# A client mounts one node and reads a large file from its stripe owners with pNFS. DIGEST is the file's digest.
mount_nfs 4.2 /data /mnt/data
same "a pNFS read returns the file's data" "$DIGEST" "$(sha256sum </mnt/data/large | cut -d ' ' -f 1)"
same "a small file too" small "$(cat /mnt/data/small)"
cat /proc/self/mountstats | grep -E "pnfs|LAYOUT|GETDEVICE|^[[:space:]]*READ:"
dmesg | tail -n 5
echo "MARK read"
await changed
printf 'changed' | dd of=/mnt/data/large bs=1 seek=100000000 conv=notrunc 2>/dev/null
same "a change is seen" changed "$(tail -c +100000001 /mnt/data/large | head -c 7)"
check "unmount" umount /mnt/data
finish
