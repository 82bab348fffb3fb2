#!/usr/bin/env bash
# Prepares Debian 13's tlshd to run on Debian 12, which has none. Run it after fetch-packages.sh.
#
#   fetch-tlshd.sh DIRECTORY
#
# DIRECTORY then has `tlshd` and all the libraries that it needs, among them the one that starts it.
place=$1
begin "$place"
know ktls-utils trixie
unpack ktls-utils '^[a-z]'

program=$new/tree/usr/sbin/tlshd libraries=$new/tree/usr/lib/x86_64-linux-gnu
mkdir "$new/made"
cp "$program" "$new/made/"
"$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" --list "$program" | sed -n 's/.* => \(.*\) (0x.*/\1/p' |
	while read -r library; do cp -L "$libraries/${library##*/}" "$new/made/"; done
finish "$place"
