# Alerting rules for Prometheus. List this file under rule_files in prometheus.yml.
groups:
  - name: gradsum
    rules:
      - alert: GradsumJournalNotWritable
        expr: gradsum_journal_writable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The coordinator cannot write its journal, so new jobs fail. Free space on its disk.
      # Remove the next two rules if launchers start all servers.
      - alert: GradsumTooFewServers
        expr: gradsum_shared_servers < gradsum_min_servers
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A job without servers of its own cannot start. Start more with gradsum server.
      - alert: GradsumServersMissing
        expr: gradsum_shared_servers < gradsum_servers_per_job and gradsum_shared_servers >= gradsum_min_servers
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Jobs start with fewer servers than --servers. Restart the missing ones.
      - alert: GradsumServerOfOtherRelease
        expr: gradsum_shared_server_releases unless on(instance, release) gradsum_coordinator_info
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A server on {{ $labels.host }} runs release {{ $labels.release }}, unlike the coordinator."
      - alert: GradsumTableServerOfOtherRelease
        expr: gradsum_table_server_info unless on(instance, release) gradsum_coordinator_info
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Table server {{ $labels.address }} runs release {{ $labels.release }}, unlike the coordinator."
      - alert: GradsumJobFailed
        expr: increase(gradsum_finished_jobs_total{outcome="failed"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A job has failed. The command gradsum jobs shows why.
      - alert: GradsumMemberLost
        expr: increase(gradsum_evictions_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A running job has lost a {{ $labels.role }}."
      - alert: GradsumJobStalled
        expr: max by (job_name) (rate(gradsum_steps_total[5m])) == 0 and on(job_name) gradsum_state{state="running"} == 1
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_name }} has made no step for five minutes."
