#!/bin/sh
# Lays out the root of the image: image-root.sh BINARY FOLDER.
#
# The binary with the shared libraries that it names (glibc: musl's allocator is slow where many threads allocate), busybox as
# `sh` alone, certificate authorities, a user, and a folder for data that belongs to it. If this machine has Debian's Tesseract,
# the image gets it too, with all installed languages.
set -eu

binary=$1
root=$2
user=65532

mkdir -p "$root/usr/local/bin" "$root/bin" "$root/etc/ssl/certs" "$root/var/lib/flotilla/keys" "$root/tmp"
add_program() {
    cp "$1" "$root/usr/local/bin/$2"
    # `=> /path (0x..)` for libraries, `/path (0x..)` for the loader.
    ldd "$1" | sed -n 's,.*=> \(/[^ ]*\) .*,\1,p; s,^[[:space:]]*\(/[^ ]*\) .*,\1,p' | while read -r library; do
        mkdir -p "$root$(dirname "$library")"
        cp -L "$library" "$root$library"
    done
}
add_program "$binary" flotilla
if [ -x /usr/bin/tesseract ]; then
    add_program /usr/bin/tesseract tesseract
    cp -RL --parents /usr/share/tesseract-ocr "$root"
fi
# It runs the applet that it is called as; with no links to it there are no others.
cp "$(command -v busybox)" "$root/bin/sh"
# Backups verify the certificates of object stores.
cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
echo "flotilla:x:$user:$user::/var/lib/flotilla:/bin/sh" > "$root/etc/passwd"
echo "flotilla:x:$user:" > "$root/etc/group"
# Names come from /etc/hosts, then DNS.
echo "hosts: files dns" > "$root/etc/nsswitch.conf"
chmod 1777 "$root/tmp"
chown -R "$user:$user" "$root/var/lib/flotilla"
