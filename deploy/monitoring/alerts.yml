# Prometheus alerting rules for Rewind. None fires on a healthy cluster, whatever its size.
# Each job whose name begins with "rewind" is treated as one cluster. prometheus.yml says how to install the rules, and
# docs/operate/runbook.md how to respond. After a change, in this folder:
#
#     promtool check rules alerts.yml
groups:
  - name: rewind
    interval: 10s
    rules:
      - alert: RewindNotWatched
        # Fires when Prometheus has no Rewind target.
        expr: absent(up{job=~"rewind.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus scrapes no Rewind node: the job name must begin with `rewind`"

      - alert: RewindNodeDown
        # Fires when a node cannot be scraped.
        expr: up{job=~"rewind.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped: it is down, unreachable, or rejects Prometheus' token"

      - alert: RewindNodeRestarts
        # Fires when a node has restarted more than three times within an hour.
        # A node that is back within a minute never counts as down. An upgrade with a rollback stays below this.
        expr: changes(rewind_process_start_time_seconds[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps restarting: check its log and its memory limit"

      - alert: RewindNodeHangs
        # Fires when a node's main loop is stalled.
        # The HTTP process of a hung node keeps serving the last metrics that it received.
        expr: rewind_snapshot_age_seconds > 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} hangs: check its disk, and restart it"

      - alert: RewindNodeNotReady
        # Fires when a node's `/readyz` returns 503, as it also does while the node fills a new disk.
        expr: rewind_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready: `rewind status` says why"

      - alert: RewindNeedsAttention
        # Fires when `rewind status` does not say `all is well`.
        # Catches problems that leave every node up and ready: too few replicas, a lagging replica, a wrong clock.
        expr: max by (job) (rewind_attention_lines) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "stop no node of {{ $labels.job }}: `rewind status` says what needs attention"

      - alert: RewindCannotRestart
        # Fires when a node's self-check finds that it could not restart with its current files.
        expr: rewind_warnings{topic="restart"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} would not come back after a restart: `rewind status` names the file"

      - alert: RewindCertificateExpires
        # Fires when a node's certificate expires soon, or is not valid.
        # The node decides this, because the warning period depends on the certificate's lifetime.
        expr: rewind_warnings{topic="certificate"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires soon, or is not valid: replace it"

      - alert: RewindTimestampsAhead
        # Fires when event timestamps are more than 65 s ahead of a node's clock.
        expr: rewind_timestamps_ahead_seconds > 65
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "event timestamps are far ahead of the clock of {{ $labels.instance }}: check the time source"

      - alert: RewindBackupOld
        # Fires when the last backup is more than an hour old.
        expr: min by (job) (rewind_backup_age_seconds) > 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the last backup of {{ $labels.job }} is over an hour old: check the log of `rewind backup run`"

      - alert: RewindBackupMissing
        # Fires when `backup-max-age` is set, and no backup has ever succeeded.
        # The age is absent before the first backup. The setting `backup-max-age` says that one is wanted.
        expr: max by (job) (rewind_backup_max_age_seconds) unless on(job) rewind_backup_age_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "no backup of {{ $labels.job }} has ever succeeded: check the log of `rewind backup run`"

      - alert: RewindDeletionOverdue
        # Fires when deleted data is not gone after eight days; adapt this to your `defrag-every`.
        # Eight days are one more than that setting's default.
        expr: max by (job) (rewind_deletion_waiting_seconds) > 8 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "data deleted over eight days ago is still in files of {{ $labels.job }}: `rewind deletions` says why"

      - alert: RewindOverloaded
        # Fires when a node refuses requests as `overloaded`.
        expr: rate(rewind_refusals_total{reason="overloaded"}[2m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded: add nodes, or reduce the load"

      - alert: RewindDescriptorsRunOut
        # Fires when a node uses more than 80 % of its file descriptors.
        expr: rewind_process_open_fds / rewind_process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is low on file descriptors: close idle clients, or raise LimitNOFILE"

      - alert: RewindDiskSlow
        # Fires when a node's disk commits take more than 0.1 s on average.
        expr: rate(rewind_store_commit_seconds_sum[5m]) / rate(rewind_store_commit_seconds_count[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} takes over 0.1 s for a commit, and appends wait for it"

      - alert: RewindNodeAvoidsLeading
        # Fires when a node has a much slower disk or link than the others, constantly or repeatedly.
        # The window covers the pauses of a disk or link that is slow only while its node leads.
        expr: max_over_time(rewind_avoids_leading[5m]) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} avoids leading: check its disk and its network link, or drain the node"

      - alert: RewindDiskFillsUp
        # Fires when a disk has less than 1 GB free, or will be full within a day.
        # The forecast needs five hours of history, because a new cluster's first minutes always trend downwards.
        expr: >
          rewind_storage_free_bytes < 1e9
          or (
            predict_linear(rewind_storage_free_bytes[6h], 86400) < 0
            and max_over_time(rewind_storage_free_bytes[1h] offset 5h) > 0
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} is nearly full, or will be full within a day: appends will be refused"

      - alert: RewindLeadersUnsteady
        # Fires when leaders change more than three times per partition in ten minutes, and for half an hour after that.
        # Every restart moves leaderships, but three changes per partition are more than a rolling upgrade causes.
        # The changes come in bursts, and the number of led partitions dips in each election. So that the alert does
        # not flap, it compares the worst burst of half an hour with the median of that number.
        expr: >
          max_over_time(increase(rewind_leader_changes_total[10m])[30m:1m])
          > on(job) group_left() 3 * quantile_over_time(0.5, sum by (job) (rewind_partitions_led)[30m:1m])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees frequent leader changes: check the network and the disks"

      - alert: RewindEventsParked
        # Fires when a consumer group has parked (dead-lettered) events.
        expr: sum by (job, group) (rewind_group_parked_events) > 0
        labels: {severity: warning}
        annotations:
          summary: "the consumer group {{ $labels.group }} has parked (dead-lettered) events: `rewind group parked`"

      - alert: RewindGroupIdle
        # Fires when a consumer group has partitions that no member consumes.
        expr: sum by (job, group) (rewind_group_partitions_idle) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "partitions are unassigned in the consumer group {{ $labels.group }}: are its members running?"

      - alert: RewindGroupBehind
        # Fires when a group's oldest unsettled event is over 15 minutes old; adapt this to your retry delays.
        # A group that retries an event for longer, or works through a history, fires this too.
        expr: max by (job, group) (rewind_group_lag_seconds) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the consumer group {{ $labels.group }} is over 15 minutes behind: `rewind group show`"

      - alert: RewindContextFillsUp
        # Fires when a context stores more than 90 % of its limit.
        expr: >
          sum by (job, context) (rewind_context_bytes)
          > 0.9 * (max by (job, context) (rewind_context_limit_bytes) > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the context {{ $labels.context }} stores over 90 % of its limit: `rewind context usage`"
