#!/usr/bin/env bash
# Makes a kernel of Debian ready to boot in an emulated machine. It comes after fetch-packages.sh.
#
#   fetch-kernel.sh PACKAGE SUITE DIRECTORY      SUITE may be empty: what this machine's own lists have
#
# DIRECTORY then has `vmlinuz`, `modules`, and `initrd`. The initrd mounts the host's files and starts
# the guest's init from them.
package=$1 suite=$2 place=$3
begin "$place"
know "$package" "$suite"
# The package only names the kernel of the day, which may have its modules in another package.
unpack "$package" '^linux-(image|binary|modules|base)-'

modules=$(find "$new/tree" -path '*lib/modules/*' -maxdepth 5 -name kernel -printf '%h\n' | head -n 1)
release=${modules##*/}
mkdir -p "$new/made/lib/modules" "$new/first/bin"
# Newer packages have the kernel itself among its modules.
mv "$(find "$new/tree" -name 'vmlinuz*' -type f | head -n 1)" "$new/made/vmlinuz"
mv "$modules" "$new/made/lib/modules/"
depmod -b "$new/made" "$release"

count=100
for wanted in virtio_net 9pnet_virtio 9p; do
	modprobe -d "$new/made" -S "$release" --show-depends "$wanted" | sed -n 's/^insmod //p'
done | awk '!seen[$1]++ { print $1 }' | while read -r file; do
	count=$((count + 1)) to=$new/first/$count.ko
	case $file in
	*.xz) xz -dc "$file" >"$to" ;;
	*.zst) zstd -qdc "$file" >"$to" ;;
	*) cp "$file" "$to" ;;
	esac
done
cp /bin/busybox "$new/first/bin/"
for tool in sh insmod mkdir mount switch_root; do ln -s busybox "$new/first/bin/$tool"; done
cat >"$new/first/init" <<'INIT'
#!/bin/sh
for module in /*.ko; do insmod "$module"; done
mkdir /host
mount -t 9p -o "$LAB_SHARE,cache=loose,ro" host /host
mount -t devtmpfs none /host/dev
exec switch_root /host "$LAB_DIR/init"
INIT
chmod +x "$new/first/init"
(cd "$new/first" && find . | cpio --quiet -o -H newc) >"$new/made/initrd"
mv "$new/made/lib/modules" "$new/made/modules"
rmdir "$new/made/lib"
finish "$place"
