# Sets up the hosts of the inventory's group `aspen` as one aspenfs cluster, and can then run every night.
#
#   ansible-playbook -i hosts.yml aspenfs.yml -e aspen_create=true    the first time
#   ansible-playbook -i hosts.yml aspenfs.yml                         from then on
#
# hosts.yml has the settings, and ../ansible.md is the manual.

- name: Find the cluster, or create it
  hosts: aspen
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    new_keys_file: /root/{{ aspen_cluster }}-new-keys.txt
    new_cluster_mark: /root/{{ aspen_cluster }}-is-new
  tasks:
    - name: Look for aspenfs
      ansible.builtin.shell: command -v aspen
      register: installed
      changed_when: false
      failed_when: false
      check_mode: false

    # It never upgrades, because ../upgrades.md does that on one host at a time.
    - name: Install aspenfs where it is missing
      when: installed.rc != 0
      block:
        - name: Copy the package
          ansible.builtin.copy:
            src: "{{ aspen_package }}"
            dest: /var/cache/aspenfs.deb
            mode: "0644"

        - name: Update the lists of packages
          ansible.builtin.apt:
            update_cache: true

        - name: Install the package
          ansible.builtin.apt:
            deb: /var/cache/aspenfs.deb

    - name: Find the state directory
      ansible.builtin.command: aspen status --json
      register: status
      changed_when: false
      failed_when: "'state_directory' not in status.stdout"
      check_mode: false

    # The file shows a member even while its daemon is down.
    - name: Look for a member in it
      ansible.builtin.stat:
        path: "{{ (status.stdout | from_json).state_directory }}/cluster.json"
      register: identity_file

    - name: Read which cluster it belongs to
      ansible.builtin.slurp:
        src: "{{ identity_file.stat.path }}"
      register: identity
      when: identity_file.stat.exists

    - name: Note that cluster
      ansible.builtin.set_fact:
        aspen_cluster_id: "{{ (identity.content | b64decode | from_json).cluster_id }}"
      when: identity_file.stat.exists

    - name: Collect the members
      vars:
        found: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('aspen_cluster_id', 'defined') }}"
      ansible.builtin.set_fact:
        aspen_members: "{{ found | map(attribute='inventory_hostname') | list }}"
        aspen_cluster_ids: "{{ found | map(attribute='aspen_cluster_id') | unique | list }}"
      run_once: true

    - name: Refuse hosts of different clusters
      ansible.builtin.fail:
        msg: The hosts belong to different clusters. Compare `aspen member list` on each, and correct the inventory.
      when: aspen_cluster_ids | length > 1

    - name: Choose the first member of a new cluster
      when: not aspen_members
      block:
        - name: Require an answer from every host
          ansible.builtin.fail:
            msg: A host that this run has not reached may have the cluster. Run it on all hosts, without --limit.
          when: ansible_play_hosts | length < groups.aspen | length

        # After the loss of all disks, an empty cluster would look healthy.
        - name: Require the wish for a new cluster
          ansible.builtin.fail:
            msg: No host has the cluster. Restore a backup, or create an empty cluster with -e aspen_create=true.
          when: not aspen_create | default(false) | bool

        # If this run is interrupted, the next one must still know that the playbook has created the cluster.
        - name: Mark the cluster as new
          ansible.builtin.command: touch {{ new_cluster_mark | quote }}
          when: inventory_hostname == groups.aspen[0]

        # This comes last, since it ends the block's condition.
        - name: Take the first host
          ansible.builtin.set_fact:
            aspen_members: "{{ groups.aspen[:1] }}"

    # This also finishes an interrupted setup, and starts a member that is stopped.
    - name: Set the members up
      ansible.builtin.command: >-
        aspen setup {{ aspen_cluster | quote }} {{ aspen_mountpoint | quote }}
        --keys {{ new_keys_file | quote }} --yes --if-missing
      register: set_up
      changed_when: "'unchanged:' not in set_up.stderr"
      when: inventory_hostname in aspen_members

    # Snapshots and the trash keep deleted data and its space, so an existing cluster gets neither unasked.
    - name: Turn on the snapshots and the trash of a new cluster
      ansible.builtin.shell:
        cmd: >-
          aspen snapshot schedule {{ aspen_snapshots | default('daily=7') | quote }}
          && aspen trash keep {{ aspen_trash | default('7d') | quote }}
          && rm {{ new_cluster_mark | quote }}
        removes: "{{ new_cluster_mark }}"
      when: inventory_hostname in aspen_members

    - name: Look for the keys of a new cluster
      ansible.builtin.stat:
        path: "{{ new_keys_file }}"
      register: new_keys

    - name: Move the keys off the cluster
      when: new_keys.stat.exists
      block:
        - name: Read the keys
          ansible.builtin.slurp:
            src: "{{ new_keys_file }}"
          register: key_text
          no_log: true

        - name: Save them in a new private file
          ansible.builtin.shell:
            cmd: set -C; umask 077; cat > {{ aspen_keys_file | expanduser | quote }} && sync
            stdin: "{{ key_text.content | b64decode }}"
            stdin_add_newline: false
          delegate_to: localhost
          become: false
          failed_when: false  # the next tasks explain a failure, without showing the keys
          no_log: true

        - name: Read that file back
          ansible.builtin.stat:
            path: "{{ aspen_keys_file }}"
          register: saved_keys
          delegate_to: localhost
          become: false

        - name: Require an exact copy
          ansible.builtin.fail:
            msg: >-
              {{ aspen_keys_file }} has other content or cannot be written, so the keys stay in {{ new_keys_file }}.
              Name a new file in aspen_keys_file, and run the playbook again.
          when: saved_keys.stat.checksum | default('') != new_keys.stat.checksum

        - name: Erase the keys on the host
          ansible.builtin.command: shred -u {{ new_keys_file | quote }}

- name: Join the other hosts, one at a time
  hosts: aspen
  become: true
  gather_facts: false
  serial: 1
  tasks:
    - name: Join this host
      when: inventory_hostname not in aspen_members and not ansible_check_mode
      block:
        # An unhealthy cluster may need this very host, so only a healthy one is waited for.
        - name: Wait until each voter has all files
          ansible.builtin.shell: if aspen status; then aspen status --wait 1h; fi
          delegate_to: "{{ aspen_members[0] }}"
          changed_when: false

        - name: Create a ticket
          ansible.builtin.command: aspen ticket create --setup --json
          delegate_to: "{{ aspen_members[0] }}"
          register: ticket
          failed_when: false
          no_log: true  # the ticket opens all secrets

        - name: Report why there is no ticket
          ansible.builtin.fail:
            msg: "{{ ticket.stderr }} {{ ticket.stdout }}"
          when: ticket.rc != 0

        # A rebuilt host is refused until you remove its former member. The playbook leaves that to you:
        # it is permanent, and a host whose disk is only unmounted looks the same.
        - name: Join with the ticket
          ansible.builtin.command:
            cmd: aspen join - {{ aspen_mountpoint | quote }}
            stdin: "{{ (ticket.stdout | from_json).ticket }}"
          register: joined
          failed_when: false
          ignore_unreachable: true
          no_log: true

        - name: Clean up after a failed join
          when: joined.rc | default(1) != 0
          block:
            - name: Withdraw the ticket
              ansible.builtin.command: aspen ticket revoke {{ (ticket.stdout | from_json).id }}
              delegate_to: "{{ aspen_members[0] }}"

          always:
            - name: Report why the host has not joined
              ansible.builtin.fail:
                msg:
                  - "{{ joined.stderr | default('The connection to the host was lost.') }}"
                  - Correct that, and run the playbook again. It makes a new ticket.

- name: Fill the cluster, and schedule its archives
  hosts: aspen[0]
  become: true
  gather_facts: false
  tasks:
    - name: Create the repositories
      ansible.builtin.command: aspen forge create {{ item | quote }} --if-missing
      loop: "{{ aspen_repositories }}"
      register: repository
      changed_when: "'unchanged:' not in repository.stderr"

    - name: Store the secrets
      ansible.builtin.command:
        cmd: aspen secrets put {{ item | quote }} --if-changed -
        stdin: "{{ aspen_secrets[item] | to_json }}"
      loop: "{{ aspen_secrets | list }}"
      register: stored
      changed_when: "'unchanged:' not in stored.stderr"
      failed_when: false
      no_log: true

    - name: Report the secrets that were refused
      vars:
        refused: "{{ stored.results | selectattr('rc', 'defined') | selectattr('rc') | list }}"
      ansible.builtin.fail:
        msg: "{{ refused | items2dict(key_name='item', value_name='stderr') }}"
      when: refused | length > 0

    - name: Keep nightly archives
      when: aspen_backup_disk | length > 0
      vars:
        directory: "{{ aspen_backup_disk.rstrip('/') }}/{{ aspen_cluster }}"
      block:
        # A rebuilt host has no record of the disk, and would write to its own.
        - name: Require that the disk for the backups is mounted
          ansible.builtin.command: mountpoint --nofollow {{ aspen_backup_disk.rstrip('/') | quote }}
          changed_when: false

        - name: Read the schedule
          ansible.builtin.command: aspen backup schedule --json
          register: backups
          changed_when: false
          check_mode: false

        - name: Schedule the backups
          ansible.builtin.command: aspen backup schedule {{ directory | quote }}
          when: (backups.stdout | from_json).schedule.directory | default('') != directory

- name: Back up into a bucket
  hosts: aspen
  become: true
  gather_facts: false
  tasks:
    - name: Turn the continuous backups on, and give each member the credentials
      when: aspen_backup_bucket | default('') | length > 0
      block:
        - name: Read their state
          ansible.builtin.command: aspen backup continuous --json
          register: continuous
          changed_when: false
          check_mode: false

        # The script comes on standard input, since Ansible would put an `environment` on the command line.
        - name: Pass the store's settings
          vars:
            state: "{{ continuous.stdout | from_json or {} }}"
            is_on: "{{ state.url | default('') == aspen_backup_bucket.rstrip('/') and state['on'] and not state.paused }}"
            turns_on: "{{ inventory_hostname == groups.aspen[0] and not is_on | bool }}"
          ansible.builtin.command:
            cmd: sh -e
            stdin: |
              {% for name, value in aspen_backup_environment.items() %}
              export {{ name }}={{ value | quote }}
              {% endfor %}
              saved() { cksum /var/lib/aspenfs/logins.json 2>/dev/null || true; }
              before=$(saved)
              {% if turns_on | bool %}
              aspen backup continuous {{ aspen_backup_bucket | quote }}
              echo "changed:"
              {% else %}
              aspen backup continuous --login
              [ "$(saved)" = "$before" ] || echo "changed:"
              {% endif %}
          throttle: 1  # so that the first host has turned them on before the others log in
          register: passed
          changed_when: "'changed:' in passed.stdout"
          failed_when: false
          no_log: true

        - name: Report a refusal
          ansible.builtin.fail:
            msg: "{{ passed.stderr }}"
          when: passed.rc | default(0) != 0

        - name: Report a warning, such as a missing Object Lock
          ansible.builtin.debug:
            msg: "{{ passed.stderr }}"
          when: passed.stderr | default('') | length > 0

- name: Check the result
  hosts: aspen
  become: true
  gather_facts: false
  tasks:
    - name: Require a healthy member
      ansible.builtin.command: aspen status
      register: health
      changed_when: false
      check_mode: false
      until: health.rc == 0
      retries: 6
      delay: 5

    - name: Require that each voter has all files
      ansible.builtin.command: aspen status --wait 1h
      register: waited
      changed_when: false
      failed_when: waited.rc not in [0, 2]
      check_mode: false
      run_once: true
