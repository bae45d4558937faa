#!/bin/sh
# Runs an example of the guide on a machine of the lab, never on the host. /tmp has the example, `join-line` and the unpacked cloud-init.
# Usage: provision.sh cloud-init|ansible
set -eu
[ -e /run/machine-is-up ]
cd /tmp
export HOME=/root LC_ALL=C.UTF-8
echo root:x:0:0::/root:/bin/sh >/etc/passwd
echo root:x:0: >/etc/group
if [ "$1" = ansible ]; then
    exec ansible-playbook --inventory localhost, --connection local -e ansible_python_interpreter=/usr/bin/python3 example.yaml
fi

# The datasource None takes its user data from this file, so cloud-init searches nowhere. JSON is YAML.
mkdir -p /etc/cloud
python3 - >/etc/cloud/cloud.cfg <<'PYTHON'
import json
data = open("example.yaml").read().replace("LINE", open("join-line").read().strip())
print(json.dumps({
    "datasource_list": ["None"],
    "datasource": {"None": {"userdata_raw": data}},
    "network": {"config": "disabled"},
    "cloud_init_modules": ["write_files"],
    "cloud_final_modules": ["scripts_per_boot"],
    "system_info": {"distro": "debian"},
}))
PYTHON
# The kernel's command line is the host's, and could name a URL.
export DEBUG_PROC_CMDLINE='' PYTHONPATH=/tmp/cloud-init/usr/lib/python3/dist-packages
# As after a boot.
rm -rf /run/cloud-init
cloud-init/usr/bin/cloud-init init
cloud-init/usr/bin/cloud-init modules --mode final
