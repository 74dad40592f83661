# Alert rules for Prometheus, on what nodes serve with -o metrics=HOST:PORT. The scrape job is called "aspenfs".
# What each one means, and what to do: docs/reference/alerts.md.
# The clauses with aspen_warning_muted and aspen_condition_muted leave out what `aspen mute` has accepted.
groups:
  - name: aspenfs
    rules:
      - alert: AspenDown
        expr: >-
          up{job="aspenfs"} == 0 unless ignoring (member) (
            last_over_time(aspen_member_info[30d])
            and ignoring (instance, name, severity) aspen_condition_muted{name="learner_unreachable"}
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No aspenfs node answers at {{ $labels.instance }}"
      - alert: AspenNoLeader
        expr: aspen_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader: writes fail there"
      - alert: AspenDiskFull
        expr: aspen_disk_free_bytes / aspen_disk_bytes < 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk with the state of {{ $labels.instance }} has {{ $value | humanizePercentage }} left"
      - alert: AspenDataDamaged
        expr: aspen_blob_damaged > 0 or aspen_blobs_unavailable > 0 or aspen_state_damaged_rows > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} chunks of files or rows of the state can not be read from the disk of {{ $labels.instance }}"
      - alert: AspenObjectsLost
        expr: max without (instance, member) (aspen_condition{name="objects_lost"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The object store has lost the content of some files"
      - alert: AspenStatesDiffer
        expr: aspen_states_disagree > 0 or aspen_members_diverged > 0 or aspen_quarantine > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The states of members differ, as {{ $labels.instance }} sees it"
      - alert: AspenMemberUnreachable
        expr: >-
          aspen_members_unreachable
          - (count without (name, member, severity) (aspen_condition_muted{name="learner_unreachable"})
             or 0 * aspen_members_unreachable) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} members are unreachable for {{ $labels.instance }}"
      - alert: AspenLagging
        expr: aspen_lag > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind the leader"
      - alert: AspenVoterLacksFiles
        expr: max without (instance) (aspen_condition{name="chunks_behind"} unless aspen_condition_muted) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The voter {{ $labels.member }} lacks the contents of some files"
      - alert: AspenSlowDisk
        expr: aspen_sync_last_us > 500000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of the log take {{ $labels.instance }} more than half a second"
      - alert: AspenUnsealFailed
        expr: aspen_secrets_unseal_failed == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "unseal= has failed on {{ $labels.instance }}: nobody can read secrets there"
      - alert: AspenSealed
        expr: >-
          aspen_secrets_sealed == 1 unless aspen_secrets_unseal_failed == 1
          unless ignoring (name) aspen_warning_muted{name="secrets_sealed"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The secrets are sealed on {{ $labels.instance }}"
      - alert: AspenCertificatesUnrenewed
        expr: >-
          aspen_secrets_certificates_unrenewed > 0
          unless ignoring (name) aspen_warning_muted{name="renewal_failing"}
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} certificates expire unrenewed: see `aspen status` on {{ $labels.instance }}"
      - alert: AspenListenerDown
        expr: aspen_listeners_down > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot listen on {{ $value }} of its addresses"
      - alert: AspenNextStartWouldFail
        expr: >-
          (aspen_next_start_failures > 0 unless ignoring (name) aspen_warning_muted{name="next_start_at_risk"})
          or (aspen_secrets_unseal_file_unusable > 0
              unless ignoring (name) aspen_warning_muted{name="unseal_file_outdated"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Something would fail at the next start of {{ $labels.instance }}"
      - alert: AspenCertificateExpiring
        expr: >-
          aspen_certificates_expiring > 0
          unless ignoring (name) aspen_warning_muted{name="certificate_expiring"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of HTTPS or etcd's API on {{ $labels.instance }} expires soon, or has expired"
      - alert: AspenIssuerExpiring
        expr: >-
          max without (instance) (
            aspen_secrets_issuers_expiring unless ignoring (name) aspen_warning_muted{name="issuers_expiring"}
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The default issuers of {{ $value }} PKI engines expire soon"
      - alert: AspenTokensExpiring
        expr: >-
          max without (instance) (
            aspen_secrets_tokens_expiring unless ignoring (name) aspen_warning_muted{name="tokens_expiring"}
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} long-lived tokens expire soon"
      - alert: AspenBackupOverdue
        expr: >-
          aspen_backup_overdue > 0 unless (
            count without (name, member, severity) (aspen_condition{name=~"backup_(failed|overdue|old|unscheduled|missing)"})
            == count without (name, member, severity) (aspen_condition_muted{name=~"backup_(failed|overdue|old|unscheduled|missing)"})
          )
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A backup has failed or is late, as {{ $labels.instance }} sees it"
      - alert: AspenNoBackup
        expr: >-
          max without (instance) (aspen_backup_last_timestamp_seconds) == 0
          unless ignoring (instance, name) aspen_warning_muted{name="backup_old"}
        for: 8d
        labels: {severity: warning}
        annotations:
          summary: "No member knows of a backup of this cluster"
      - alert: AspenContinuousBackupLate
        expr: >-
          max without (instance, member) (
            aspen_condition{name=~"continuous_backup_(late|paused)"} unless aspen_condition_muted
          ) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Continuous backups take no points: {{ $labels.name }}"
      - alert: AspenContinuousBackupFailing
        expr: >-
          max without (instance) (
            aspen_condition{name=~"continuous_backup_(failed|no_access)"} unless aspen_condition_muted
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Continuous backups fail, or a member could not take them: {{ $labels.name }} {{ $labels.member }}"
      - alert: AspenContinuousBackupDamaged
        expr: >-
          max without (instance, member) (
            aspen_condition{name=~"continuous_backup_(lost|incomplete)"} unless aspen_condition_muted
          ) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Points of the continuous backups lack data: {{ $labels.name }}"
      - alert: AspenUploadsStalled
        expr: >-
          aspen_objects_upload_stalled_seconds > 600
          unless ignoring (name) aspen_warning_muted{name="uploads_stalled"}
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has uploaded no object for {{ $value | humanizeDuration }}, and chunks wait"
      - alert: AspenSnapshotOverdue
        expr: >-
          min without (instance) (aspen_snapshots_overdue) > 0
          unless ignoring (instance, name) aspen_warning_muted{name="snapshot_overdue"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The schedule has not taken a snapshot that is due"
      # Every node serves the same series of topics and hooks, so these rules drop the label "instance".
      - alert: AspenGroupDeadLetters
        expr: >-
          max without (instance) (aspen_topics_group_dead_letters) > 0
          unless ignoring (instance, topic, group, name) aspen_warning_muted{name="topic_dead_letters"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The group {{ $labels.group }} of the topic {{ $labels.topic }} has {{ $value }} dead letters"
      # Not increase(): it misses a loss before the first scrape of a new series.
      - alert: AspenGroupLostMessages
        expr: >-
          max without (instance) (aspen_topics_group_skipped_total)
          - (max without (instance) (last_over_time(aspen_topics_group_skipped_total[1d] offset 1h))
             or 0 * max without (instance) (aspen_topics_group_skipped_total)) > 0
          unless ignoring (instance, topic, group, name) aspen_warning_muted{name="topic_messages_skipped"}
        labels: {severity: critical}
        annotations:
          summary: "Retention took {{ $value }} messages of {{ $labels.topic }} from the group {{ $labels.group }}"
      - alert: AspenGroupLagging
        expr: min without (instance) (aspen_topics_group_oldest_message_age_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The group {{ $labels.group }} of {{ $labels.topic }} is {{ $value | humanizeDuration }} behind"
      - alert: AspenHookDeadLetters
        expr: >-
          max without (instance) (aspen_cluster_hook_dead_letters) > 0
          unless ignoring (instance, hook, name) aspen_warning_muted{name="hook_dead_letters"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The hook {{ $labels.hook }} has {{ $value }} dead letters"
      - alert: AspenHookLostEvents
        expr: >-
          max without (instance) (aspen_cluster_hook_gaps_total)
          - (max without (instance) (last_over_time(aspen_cluster_hook_gaps_total[1d] offset 1h))
             or 0 * max without (instance) (aspen_cluster_hook_gaps_total)) > 0
          unless ignoring (instance, hook, name) aspen_warning_muted{name="hook_gaps"}
        labels: {severity: critical}
        annotations:
          summary: "Events left the journal before the hook {{ $labels.hook }} had them"
      - alert: AspenHookLagging
        expr: >-
          min without (instance) (aspen_cluster_hook_lag_seconds) > 600
          unless ignoring (instance, hook, name) aspen_warning_muted{name="hook_lagging"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The hook {{ $labels.hook }} is {{ $value | humanizeDuration }} behind"
      - alert: AspenHookNoStandby
        expr: >-
          max without (instance) (
            aspen_cluster_hook_standbys and aspen_cluster_hook_active == 1 and ignoring (hook) aspen_members > 1
          ) == 0
          unless ignoring (instance, hook, name) aspen_warning_muted{name="hook_without_standby"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No other node could take the hook {{ $labels.hook }} over"
      - alert: AspenHttpClientsWait
        expr: >-
          increase(aspen_http_waits_total[5m]) > 0
          unless ignoring (address, name) aspen_warning_muted{name="http_crowded"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "HTTP clients wait at the {{ $labels.address }} address of {{ $labels.instance }}"
      - alert: AspenCommandsRefused
        expr: increase(aspen_control_refused_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The control socket of {{ $labels.instance }} has refused clients at its bound on connections"
      - alert: AspenProblem
        expr: aspen_problems > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "`aspen status` on {{ $labels.instance }} names {{ $value }} problems"
      - alert: AspenCondition
        expr: max without (instance) (aspen_condition unless aspen_condition_muted) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "`aspen status` reports {{ $labels.name }} on {{ or $labels.member `the cluster` }}"
      - alert: AspenReleasesDiffer
        expr: count(count by (release) (aspen_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "An upgrade has not been finished: {{ $value }} releases of aspenfs are running"
