#!/bin/bash
# Makes a Debian 12 machine a Forebay node of an Auto Scaling group. Packer runs it; so may anybody on a machine that is to be an image.
#   install.sh files [ROOT]   puts files where they belong, below ROOT
#   install.sh all            packages as well, and has everything start at boot. $SSM_AGENT: where Session Manager's agent is, if not at AWS
# The binary is beside this script, as `forebay`; the rest is as in the repository.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")

packages=(
	mdadm  # local disks as one
	awscli # secrets at boot
	ca-certificates curl
	nfs-common # the source is mounted for `forebay restore`
)

files() {
	local root=${1-}
	install -D -m 0755 "$here/forebay" "$root/usr/bin/forebay"
	install -D -m 0755 -t "$root/usr/lib/forebay" "$here/../systemd/disks" "$here/../systemd/secrets"
	install -D -m 0644 -t "$root/etc/systemd/system" "$here"/../systemd/*.service
	install -D -m 0644 "$here/sysctl.conf" "$root/etc/sysctl.d/60-forebay.conf"
	install -D -m 0644 "$here/timesyncd.conf" "$root/etc/systemd/timesyncd.conf.d/60-forebay.conf"
	install -D -m 0644 "$here/resolved.conf" "$root/etc/systemd/resolved.conf.d/60-forebay.conf"
	install -D -m 0644 "$here/services.preset" "$root/etc/systemd/system-preset/60-forebay.preset"
	install -D -m 0644 "$here/session-manager.conf" "$root/etc/systemd/system/amazon-ssm-agent.service.d/60-forebay.conf"
}

# Else it would be found out once instances don't start. An ELF file has its machine in bytes 18 and 19.
fits() {
	local made_for
	case $(od -An -tx1 -N20 "$here/forebay" | tr -d ' \n') in
	7f454c46*3e00) made_for=x86_64 ;;
	7f454c46*b700) made_for=aarch64 ;;
	*) made_for='an unsupported architecture' ;;
	esac
	if [[ $made_for != "$(uname -m)" ]]; then
		echo "the forebay binary is for $made_for, but this machine is $(uname -m): use a binary for this machine, or change the architecture" >&2
		return 1
	fi
}

all() {
	export DEBIAN_FRONTEND=noninteractive
	apt-get -q update
	apt-get -q install -y --no-install-recommends "${packages[@]}"
	files
	# Session Manager instead of SSH. Debian does not have its agent; AWS does.
	local agents=https://s3.$AWS_REGION.amazonaws.com/amazon-ssm-$AWS_REGION/latest
	curl -sSf -o /tmp/agent.deb "${SSM_AGENT:-$agents/debian_$(dpkg --print-architecture)/amazon-ssm-agent.deb}"
	dpkg -i /tmp/agent.deb
	rm /tmp/agent.deb
	systemctl enable forebay-disks forebay-secrets forebay amazon-ssm-agent
	systemctl preset ssh.service ssh.socket rpcbind.service rpcbind.socket e2scrub_reap.service
	# What is this machine's alone must not be in the image.
	rm -rf /var/lib/forebay
	cloud-init clean --logs --machine-id
}

case ${1-} in
files) fits && files "${2-}" ;;
all) fits && all ;;
*)
	echo "usage: install.sh files [ROOT] | install.sh all" >&2
	exit 2
	;;
esac
