# For `promtool test rules`; `tools/stress monitoring` runs it. Samples are a minute apart.
rule_files: [../../aspenfs/system/alerts.yml]
tests:
  - name: a failed unseal is one alert, and a node that is opened in time has none
    interval: 1m
    input_series:
      - {series: 'aspen_secrets_sealed{instance="failed"}', values: 1x10}
      - {series: 'aspen_secrets_unseal_failed{instance="failed"}', values: 1x10}
      - {series: 'aspen_secrets_sealed{instance="sealed"}', values: 1x10}
      - {series: 'aspen_secrets_unseal_failed{instance="sealed"}', values: 0x10}
      - {series: 'aspen_secrets_sealed{instance="opened"}', values: 1x3 0x6}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AspenUnsealFailed", instance="failed"}', value: 1}
          - {labels: '{alertname="AspenSealed", instance="sealed"}', value: 1}

  - name: a loss fires for an hour, also before the first scrape, and not again after an outage
    interval: 1m
    input_series:
      - {series: 'aspen_topics_group_skipped_total{instance="a", topic="t", group="late"}', values: 0x99 90x200}
      - {series: 'aspen_topics_group_skipped_total{instance="b", topic="t", group="late"}', values: 0x99 90x200}
      - {series: 'aspen_topics_group_skipped_total{instance="a", topic="t", group="new"}', values: _x100 7x200}
      - {series: 'aspen_topics_group_skipped_total{instance="a", topic="t", group="old"}', values: 5x20 _x70 5x200}
      - {series: 'aspen_cluster_hook_gaps_total{instance="a", hook="h"}', values: 0x99 1x200}
    alert_rule_test:
      - alertname: AspenGroupLostMessages
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: critical, topic: t, group: late}
            exp_annotations: {summary: Retention took 90 messages of t from the group late}
          - exp_labels: {severity: critical, topic: t, group: new}
            exp_annotations: {summary: Retention took 7 messages of t from the group new}
      - alertname: AspenHookLostEvents
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: critical, hook: h}
            exp_annotations: {summary: Events left the journal before the hook h had them}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 165m, exp_samples: []}

  - name: dead letters and lag fire once for the cluster, and not for one node's old copy
    interval: 1m
    input_series:
      - {series: 'aspen_topics_group_dead_letters{instance="a", topic="t", group="g"}', values: 3x10}
      - {series: 'aspen_topics_group_dead_letters{instance="b", topic="t", group="g"}', values: 3x10}
      - {series: 'aspen_topics_group_dead_letters{instance="a", topic="t", group="fine"}', values: 0x10}
      - {series: 'aspen_topics_group_oldest_message_age_seconds{instance="a", topic="t", group="g"}', values: 4000+60x10}
      - {series: 'aspen_cluster_hook_dead_letters{instance="a", hook="h"}', values: 1x10}
      - {series: 'aspen_snapshots_overdue{instance="a"}', values: 1x10}
      - {series: 'aspen_cluster_hook_lag_seconds{instance="a", hook="h"}', values: 700+60x10}
      - {series: 'aspen_cluster_hook_lag_seconds{instance="a", hook="fine"}', values: 0x10}
      - {series: 'aspen_cluster_hook_lag_seconds{instance="cut off", hook="fine"}', values: 700+60x10}
    promql_expr_test:
      - expr: count by (alertname, group, hook) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AspenGroupDeadLetters", group="g"}', value: 1}
          - {labels: '{alertname="AspenGroupLagging", group="g"}', value: 1}
          - {labels: '{alertname="AspenHookDeadLetters", hook="h"}', value: 1}
          - {labels: '{alertname="AspenHookLagging", hook="h"}', value: 1}
          - {labels: '{alertname="AspenSnapshotOverdue"}', value: 1}

  - name: only a running hook in a cluster of several needs a standby
    interval: 1m
    input_series:
      - {series: 'aspen_members{instance="a"}', values: 3x20}
      - {series: 'aspen_members{instance="alone"}', values: 1x20}
      - {series: 'aspen_cluster_hook_standbys{instance="a", hook="h"}', values: 0x20}
      - {series: 'aspen_cluster_hook_active{instance="a", hook="h"}', values: 1x20}
      - {series: 'aspen_cluster_hook_standbys{instance="a", hook="fine"}', values: 2x20}
      - {series: 'aspen_cluster_hook_active{instance="a", hook="fine"}', values: 1x20}
      - {series: 'aspen_cluster_hook_standbys{instance="a", hook="paused"}', values: 0x20}
      - {series: 'aspen_cluster_hook_active{instance="a", hook="paused"}', values: 0x20}
      - {series: 'aspen_cluster_hook_standbys{instance="alone", hook="single"}', values: 0x20}
      - {series: 'aspen_cluster_hook_active{instance="alone", hook="single"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname, hook) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AspenHookNoStandby", hook="h"}', value: 1}

  - name: stalled uploads, refusals and lasting waits fire, and one burst of waits does not
    interval: 1m
    input_series:
      - {series: 'aspen_objects_upload_stalled_seconds{instance="a"}', values: 0+60x20}
      - {series: 'aspen_objects_upload_stalled_seconds{instance="b"}', values: 90x20}
      - {series: 'aspen_http_waits_total{instance="a", address="tcp"}', values: 0+5x20}
      - {series: 'aspen_http_waits_total{instance="b", address="tcp"}', values: 0x16 900x3}
      - {series: 'aspen_control_refused_total{instance="a"}', values: 0x16 1x3}
      - {series: 'aspen_control_refused_total{instance="b"}', values: 7x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AspenUploadsStalled", instance="a"}', value: 1}
          - {labels: '{alertname="AspenHttpClientsWait", instance="a"}', value: 1}
          - {labels: '{alertname="AspenCommandsRefused", instance="a"}', value: 1}

  - name: a condition that all members report is one alert
    interval: 1m
    input_series:
      - {series: 'aspen_condition{instance="a", name="objects_lost", member="b", severity="problem"}', values: 1x20}
      - {series: 'aspen_condition{instance="b", name="objects_lost", member="b", severity="problem"}', values: 1x20}
      - {series: 'aspen_condition{instance="a", name="hook_failing", severity="warning"}', values: 1x5 stale}
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AspenCondition", name="objects_lost"}', value: 1}
          - {labels: '{alertname="AspenObjectsLost", name="objects_lost"}', value: 1}

  - name: a muted warning fires no alert, and hides none of another member
    interval: 1m
    input_series:
      - {series: 'aspen_secrets_sealed{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="secrets_sealed"}', values: 1x60}
      - {series: 'aspen_secrets_certificates_unrenewed{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="renewal_failing"}', values: 1x60}
      - {series: 'aspen_next_start_failures{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="next_start_at_risk"}', values: 1x60}
      - {series: 'aspen_secrets_unseal_file_unusable{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="unseal_file_outdated"}', values: 1x60}
      - {series: 'aspen_certificates_expiring{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="certificate_expiring"}', values: 1x60}
      - {series: 'aspen_secrets_issuers_expiring{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="issuers_expiring"}', values: 1x60}
      - {series: 'aspen_secrets_tokens_expiring{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="tokens_expiring"}', values: 1x60}
      - {series: 'aspen_objects_upload_stalled_seconds{job="aspenfs", instance="a"}', values: 700x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="uploads_stalled"}', values: 1x60}
      - {series: 'aspen_snapshots_overdue{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="snapshot_overdue"}', values: 1x60}
      - {series: 'aspen_topics_group_dead_letters{job="aspenfs", instance="a", topic="t", group="g"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="topic_dead_letters"}', values: 1x60}
      - {series: 'aspen_topics_group_skipped_total{job="aspenfs", instance="a", topic="t", group="g"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="topic_messages_skipped"}', values: 1x60}
      - {series: 'aspen_cluster_hook_dead_letters{job="aspenfs", instance="a", hook="h"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="hook_dead_letters"}', values: 1x60}
      - {series: 'aspen_cluster_hook_gaps_total{job="aspenfs", instance="a", hook="h"}', values: 1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="hook_gaps"}', values: 1x60}
      - {series: 'aspen_cluster_hook_lag_seconds{job="aspenfs", instance="a", hook="h"}', values: 700x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="hook_lagging"}', values: 1x60}
      - {series: 'aspen_http_waits_total{job="aspenfs", instance="a", address="tcp"}', values: 0+1x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="http_crowded"}', values: 1x60}
      - {series: 'aspen_cluster_hook_standbys{job="aspenfs", instance="a", hook="h"}', values: 0x60}
      - {series: 'aspen_warning_muted{job="aspenfs", instance="a", name="hook_without_standby"}', values: 1x60}
      - {series: 'aspen_cluster_hook_active{job="aspenfs", instance="a", hook="h"}', values: 1x60}
      - {series: 'aspen_members{job="aspenfs", instance="a"}', values: 4x60}
      - {series: 'aspen_backup_overdue{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="backup_old", severity="warning"}', values: 1x60}
      - {series: 'aspen_condition_muted{job="aspenfs", instance="a", name="backup_old", severity="warning"}', values: 1x60}
      - {series: 'aspen_members_unreachable{job="aspenfs", instance="a"}', values: 1x60}
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="learner_unreachable", member="off", severity="warning"}', values: 1x60}
      - {series: 'aspen_condition_muted{job="aspenfs", instance="a", name="learner_unreachable", member="off", severity="warning"}', values: 1x60}
      - {series: 'up{job="aspenfs", instance="off"}', values: 1 0x60}
      - {series: 'aspen_member_info{job="aspenfs", instance="off", member="off"}', values: 1 stale}
      - {series: 'up{job="aspenfs", instance="failed"}', values: 1 0x60}
      - {series: 'aspen_member_info{job="aspenfs", instance="failed", member="failed"}', values: 1 stale}
      - {series: 'aspen_secrets_sealed{job="aspenfs", instance="b"}', values: 1x60}
      - {series: 'aspen_members_unreachable{job="aspenfs", instance="b"}', values: 1x60}
      - {series: 'aspen_backup_overdue{job="aspenfs", instance="b"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS)
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="AspenDown", instance="failed"}', value: 1}
          - {labels: '{alertname="AspenSealed", instance="b"}', value: 1}
          - {labels: '{alertname="AspenMemberUnreachable", instance="b"}', value: 1}
          - {labels: '{alertname="AspenBackupOverdue", instance="b"}', value: 1}
  - name: each fault of continuous backups raises one alert, however many members report it, unless it is muted
    interval: 1m
    input_series:
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="continuous_backup_late", severity="warning"}', values: 1x20}
      - {series: 'aspen_condition{job="aspenfs", instance="b", name="continuous_backup_late", severity="warning"}', values: 1x20}
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="continuous_backup_no_access", member="b", severity="warning"}', values: 1x20}
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="continuous_backup_failed", severity="warning"}', values: _x15 1x5}
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="continuous_backup_lost", severity="warning"}', values: 1x20}
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="continuous_backup_incomplete", severity="warning"}', values: 1x20}
      - {series: 'aspen_condition_muted{job="aspenfs", instance="a", name="continuous_backup_incomplete", severity="warning"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", alertname=~"AspenContinuous.*"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="AspenContinuousBackupLate", name="continuous_backup_late"}', value: 1}
          - {labels: '{alertname="AspenContinuousBackupFailing", name="continuous_backup_no_access"}', value: 1}
          - {labels: '{alertname="AspenContinuousBackupDamaged", name="continuous_backup_lost"}', value: 1}
  - name: a voter that lacks files raises one alert, unless it is muted or soon has them
    interval: 1m
    input_series:
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="chunks_behind", member="slow", severity="warning"}', values: 1x20}
      - {series: 'aspen_condition{job="aspenfs", instance="b", name="chunks_behind", member="slow", severity="warning"}', values: 1x20}
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="chunks_behind", member="brief", severity="warning"}', values: _x8 1x4}
      - {series: 'aspen_condition{job="aspenfs", instance="a", name="chunks_behind", member="muted", severity="warning"}', values: 1x20}
      - {series: 'aspen_condition_muted{job="aspenfs", instance="a", name="chunks_behind", member="muted", severity="warning"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname, member) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="AspenVoterLacksFiles", member="slow"}', value: 1}
