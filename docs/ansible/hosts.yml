# The inventory and the settings for aspenfs.yml. Replace a, b and c with your hosts.
aspen:
  hosts:
    a:
    b:
    c:
  vars:
    ansible_user: root  # or a user who may use sudo
    aspen_cluster: demo
    aspen_mountpoint: /mnt/aspen

    # On the machine that runs Ansible: the package from tools/package, and a new file for the cluster's keys.
    aspen_package: "{{ playbook_dir }}/aspenfs.deb"
    aspen_keys_file: "{{ lookup('env', 'HOME') }}/{{ aspen_cluster }}-keys.txt"

    # The bucket and prefix for a backup every five minutes, or "" for none.
    aspen_backup_bucket: s3://backups/demo
    # The store's settings. Encrypt the secret key with `ansible-vault encrypt_string`.
    aspen_backup_environment:
      AWS_ENDPOINT_URL: https://s3.example.net
      AWS_ACCESS_KEY_ID: example
      AWS_SECRET_ACCESS_KEY: example

    # For nightly archives: where the first host has mounted a network share or another disk, such as /srv/backups.
    aspen_backup_disk: ""

    # The snapshots of a cluster that the playbook creates, or "off". Later, use `aspen snapshot schedule`.
    aspen_snapshots: daily=7
    # How long its trash keeps deleted files, or "0". Later, use `aspen trash keep`.
    aspen_trash: 7d

    aspen_repositories:
      - team/app

    # The fields of each secret. Encrypt real values with `ansible-vault encrypt_string`.
    aspen_secrets:
      secret/example:
        user: app
        password: hunter2

all:
  vars:
    ansible_pipelining: true  # so that tickets and secrets pass through no temporary file
