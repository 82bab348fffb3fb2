# Makes the files that the applications read, in the directory $1, and installs their Python packages in $1.tools.
# $2 is the text of make_data.py. No two jobs share a file.
set -euo pipefail
umask 022
tree=$(realpath -m "$1")
tools=$tree.tools
# The packages must suit the interpreter that a guest finds, which need not be the first on the host's PATH.
python=/usr/bin/python3

missing=()
for program in samtools sqlite3 iverilog; do
	command -v "$program" >/dev/null || missing+=("$program")
done
command -v mksquashfs >/dev/null || missing+=(squashfs-tools)
"$python" -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
if ((${#missing[@]})); then
	echo "cannot make the applications' data; install these Debian packages: ${missing[*]}" >&2
	exit 1
fi

rm -rf "$tree" "$tools"
mkdir -p "$tree"
cd "$tree"
"$python" -m venv venv
venv/bin/pip install -q --disable-pip-version-check --target "$tools" \
	certifi==2026.10.19.post1 cftime==1.6.7 netCDF4==1.7.6 numpy==2.4.6 OpenImageIO==3.2.3.0 packaging==26.4 \
	pillow==13.1.0 safetensors==0.8.0 usd-core==26.11
rm -r venv
PYTHONPATH=$tools "$python" -c "$2"
chmod -R a+rX "$tree" "$tools"
# Until then the files are young.
sleep 40
