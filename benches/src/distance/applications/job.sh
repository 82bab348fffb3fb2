# Runs the application $1 on the data in the working directory, and prints its output, which is the same on every run.
# $TOOLS is the host's directory of Python packages. No program is loaded from the NFS mount, except in the container.
set -eu
data=$PWD
scripts=$(dirname "$(realpath "$0")")
export OPENBLAS_NUM_THREADS=1

run_python_job() {
	packages=$TOOLS
	if [ ! -d "$packages" ]; then
		# One of the guest's tmpfs mounts covers the packages. A bind mount of the root omits those mounts.
		mkdir -p /run/host
		mountpoint -q /run/host || mount --bind / /run/host
		packages=/run/host$TOOLS
	fi
	# Libraries such as OpenImageIO search the working directory, which would add LOOKUPs to the job.
	cd /
	PYTHONPATH=$packages python3 -B "$scripts/jobs.py" "$1" "$data"
}

# Starts Python with the libraries of a loop-mounted image.
run_container() {
	image=/run/container
	modprobe -d /run/kmod -a loop squashfs
	mkdir -p $image
	mount -t squashfs -o ro,loop image.squashfs $image
	trap 'umount $image' EXIT
	# `python3 -c` searches the working directory for every module.
	cd /
	PYTHONPATH=$(echo $image/python3.*):$image python3 -B -c '
import asyncio
import json
import numpy

for module in asyncio, json, numpy:
    print(module.__file__)
print(numpy.ones(10).sum())
'
}

# The compiler searches the libraries in turn for each cell, and the include directories for each header.
simulate_design() {
	set --
	for number in $(seq 0 11); do set -- "$@" -y "library$number" -I "include$number"; done
	simulation=$(mktemp)
	trap 'rm "$simulation"' EXIT
	iverilog "$@" -o "$simulation" chain.v
	vvp "$simulation"
}

case $1 in
textures | plates | headers | usd | netcdf | weights | images) run_python_job "$1" ;;
faidx) samtools faidx --region-file regions.txt genome.fa ;;
cohort)
	for sample in $(seq 0 23); do
		samtools view "sample$sample.bam" chr1:1500000-1502000
	done
	;;
variants) sqlite3 -bail -readonly variants.db <lookup.sql ;;
verilog) simulate_design ;;
container) run_container ;;
*)
	echo "there is no job named $1" >&2
	exit 2
	;;
esac
