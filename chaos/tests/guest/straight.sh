# A client mounts one node and reads a large file from its stripe owners with pNFS.
# In its first SPARSE bytes, each stripe of STRIPE bytes has only a line with its offset. DIGEST is the digest of the rest.
mount_nfs 4.2 /data /mnt/data
from() { dd if=/mnt/data/large iflag=skip_bytes skip="$@" 2>/dev/null; }
same "a pNFS read returns the file's data" "$DIGEST" "$(from "$SPARSE" bs=1M | sha256sum | cut -d ' ' -f 1)"
offsets=$(seq 0 "$STRIPE" $((SPARSE - 1)))
same "each sparse stripe has its offset" "$offsets" "$(for at in $offsets; do from "$at" bs=16 count=1; done | tr -d '\0')"
same "a small file too" small "$(cat /mnt/data/small)"
cat /proc/self/mountstats | grep -E "pnfs|LAYOUT|GETDEVICE|^[[:space:]]*READ:"
dmesg | tail -n 5
echo "MARK read"
await changed
printf 'changed' | dd of=/mnt/data/large bs=1 seek=$((SPARSE + 100000000)) conv=notrunc 2>/dev/null
same "a change is seen" changed "$(from $((SPARSE + 100000000)) bs=7 count=1)"
check "unmount" umount /mnt/data
finish
