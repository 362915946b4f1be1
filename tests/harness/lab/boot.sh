#!/bin/sh
# Turns new namespaces into a machine, and becomes its systemd. See hosts.py.
set -eu
name=$1 disk=$2 checkout=$3 image=${4:-}

cd "$disk"
mkdir changes work root empty real checkout checkout-work
# No layer may lie inside another, as the image does in the real root: hence this view of it.
mount -t tmpfs tmpfs empty
mount -t overlay -o lowerdir=/:empty real real
mount -t overlay -o "lowerdir=${image:+$image/changes:}real,upperdir=changes,workdir=work" disk root
cd root
mkdir -p srv/checkout
mount -t overlay -o "lowerdir=$checkout,upperdir=../checkout,workdir=../checkout-work" checkout srv/checkout

# The kernel is shared with the real machine: its settings are read-only, its devices are not there.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for place in dev run tmp; do mount -t tmpfs tmpfs $place; done
chmod 755 dev run
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
ln -s pts/ptmx dev/ptmx

# Of the system's units only the journal, so that booting starts nothing else.
mkdir run/units
for target in sysinit basic network-online; do echo "[Unit]" > run/units/$target.target; done
cp lib/systemd/system/systemd-journald.service lib/systemd/system/systemd-journald.socket run/units
rm -f etc/machine-id && systemd-id128 new > etc/machine-id

echo "$name" > etc/hostname
pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
exec setpriv --bounding-set -sys_time,-sys_module,-sys_boot,-sys_rawio,-syslog \
    env -i container=lab SYSTEMD_UNIT_PATH=/etc/systemd/system:/run/units SYSTEMD_GENERATOR_PATH=/none \
    /lib/systemd/systemd --unit=systemd-journald.service
