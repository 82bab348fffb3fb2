#!/bin/bash
# Puts Helm, kubectl, kube-apiserver, etcd and the base of the container image into DIRECTORY, unless they are there.
# Usage: setup-containers.sh DIRECTORY
set -euo pipefail
tools=$(realpath -m "$1")
image_base=$(dirname "$(readlink -f "$0")")/../packages/image-base

wanted=$(cat "$image_base" "$0" | sha256sum)
[[ $(cat "$tools/complete" 2>/dev/null) != "$wanted" ]] || exit 0
rm -rf "$tools"
mkdir -p "$tools"

# The programs come from conda-forge. Debian 12 has no client for it, so the conda project's library fetches one.
if ! command -v micromamba >/dev/null; then
	/usr/bin/python3 -m venv "$tools/rattler"
	"$tools/rattler/bin/pip" install -q --disable-pip-version-check py-rattler==0.28.0
	"$tools/rattler/bin/python" - "$tools/micromamba" <<-'END'
		import asyncio, rattler, sys
		packages = asyncio.run(rattler.solve(["conda-forge"], ["micromamba"], virtual_packages=rattler.VirtualPackage.detect()))
		asyncio.run(rattler.install(packages, sys.argv[1], show_progress=False))
	END
	PATH=$PATH:$tools/micromamba/bin
fi
micromamba create -q -y -r "$tools/mamba" -p "$tools/kubernetes" --override-channels -c conda-forge \
	kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4 etcd=3
"$image_base" "$tools/base"

echo "$wanted" >"$tools/complete"
