# Makes the files that the jobs read, in the directory $1. No two jobs share a file.
set -euo pipefail
rm -rf "$1"
mkdir -p "$1"/{compile,copy,render,status,walk}
cd "$1"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check --target import pandas==2.2.3 scipy==1.14.1 numpy==2.1.3
rm -r venv
cp -a import/{numpy,pandas,scipy} walk
cp -a /usr/include compile/include
cp -a "$(g++ -print-file-name=include)" compile/gcc-include
cp -a /usr/include/linux copy
tar -c -C import --exclude=__pycache__ --exclude='*.so' numpy pandas scipy | tar -x -C status
git -C status init -q
git -C status add -f .
git -C status -c user.name=bench -c user.email=bench@localhost -c gc.auto=0 commit -qm files
git -C status gc -q
# An index that is no newer than the files would make git read them all.
sleep 2
git -C status status --short
for number in $(seq 16); do head -c 24M /dev/urandom >"render/$number.tex"; done
# Tree prefetch enters no directory with such a name, so one job cannot warm the cache for the next.
for job in *; do mv "$job" "job=$job"; done
chmod -R a+rX .
# Until then the files are young. Dating them back would invalidate Python's bytecode and git's index.
sleep 40
