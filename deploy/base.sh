#!/usr/bin/env bash
# Makes a base image without a registry, from the libraries that a program links on this machine:
# deploy/base.sh PROGRAM TAG. For tests and machines without a network; in production a base that is
# kept up to date is better.
set -euo pipefail
program=$1 tag=$2
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
ldd "$program" | grep -o '/[^ ]*' | while read -r library; do
  install -D -m 0755 "$(readlink -f "$library")" "$root$library"
done
# A release's program is built for an old glibc, in which these were separate libraries. So it links
# them even if PROGRAM does not.
libc=$(ldd "$program" | grep -o '/[^ ]*/libc\.so[^ ]*')
folder=$(dirname "$libc")
install -m 0755 -t "$root$folder" "$folder"/{libpthread.so.0,libdl.so.2}
install -d -m 1777 "$root/tmp"
install -D -m 0644 -t "$root/etc/ssl/certs" /etc/ssl/certs/ca-certificates.crt
echo 'oncekey:x:10001:10001::/var/lib/oncekey:/sbin/nologin' > "$root/etc/passwd"
echo 'hosts: files dns' > "$root/etc/nsswitch.conf"
tar --create --owner 0 --group 0 --directory "$root" . | docker import - "$tag"
