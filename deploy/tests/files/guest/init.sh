#!/bin/sh
# The init process of a guest that runs its own kernel over the host's files, with all changes in memory. Its systemd
# runs only what deploy/packer installs in an image. The kernel command line sets TOOLS, and GUEST_DIR, which is shared
# with the test.
PATH=/usr/sbin:/usr/bin:/sbin:/bin
export PATH
mount -t proc none /proc
mount -t tmpfs none /run
mkdir -p /run/kmod/lib /run/image /run/changes /run/work /run/root
ln -s /usr/lib/uml/modules /run/kmod/lib/modules
for module in overlay nfsv4 ipv6; do
	modprobe -d /run/kmod "$module" || echo "cannot load $module"
done
root=/run/root
mount -t hostfs none -o "$GUEST_DIR/image" /run/image
mount -t overlay none -o lowerdir=/run/image:/,upperdir=/run/changes,workdir=/run/work "$root"

# Hide the host's services and data.
rm -rf "$root"/var/lib/forebay "$root"/etc/fstab "$root"/etc/machine-id "$root"/etc/systemd/system
cp -a /run/image/etc/systemd/system "$root/etc/systemd/"
mkdir -p "$root/guest" "$root/opt/tools"
mount -t hostfs none -o "$GUEST_DIR/shared" "$root/guest"
mount --bind "$TOOLS" "$root/opt/tools"

ip link set lo up
ip address add 10.79.0.2/24 dev eth0
ip link set eth0 up
ip route add default via 10.79.0.1
# The network is already up.
ln -sf /dev/null "$root/etc/systemd/system/systemd-networkd-wait-online.service"
umount /proc
exec chroot "$root" /lib/systemd/systemd --unit=guest.target --log-target=null --show-status=no
