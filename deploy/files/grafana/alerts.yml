# Alerting rules for Prometheus. List this file under rule_files in prometheus.yml.
groups:
  - name: gradsum
    rules:
      # Only its earlier metrics show that a target is a coordinator.
      - alert: GradsumCoordinatorDown
        expr: up == 0 and on(job, instance) last_over_time(gradsum_coordinator_info[1d])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The coordinator at {{ $labels.instance }} does not answer, so no job can start. Start it again."
      # This covers a target that has been removed, has never answered, or has been down for a day.
      - alert: GradsumNoCoordinator
        expr: absent(gradsum_coordinator_info) unless on() (up == 0 and on(job, instance) last_over_time(gradsum_coordinator_info[1d]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No coordinator reports its metrics. Start one with --http, and check the targets of Prometheus.
      - alert: GradsumJournalNotWritable
        expr: gradsum_journal_writable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The coordinator at {{ $labels.instance }} cannot write its journal, so new jobs fail. Free space on its disk."
      # Remove the next two rules if launchers start all servers.
      - alert: GradsumTooFewServers
        expr: gradsum_shared_servers < gradsum_min_servers
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A job without servers of its own cannot start at {{ $labels.instance }}. Start more with gradsum server."
      - alert: GradsumServersMissing
        expr: gradsum_shared_servers < gradsum_servers_per_job and gradsum_shared_servers >= gradsum_min_servers
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Jobs at {{ $labels.instance }} start with fewer servers than --servers. Restart the missing ones."
      - alert: GradsumServerOfOtherRelease
        expr: gradsum_shared_server_releases unless on(instance, release) gradsum_coordinator_info
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A server on {{ $labels.host }} runs release {{ $labels.release }}, unlike the coordinator at {{ $labels.instance }}."
      - alert: GradsumTableServerOfOtherRelease
        expr: gradsum_table_server_info unless on(instance, release) gradsum_coordinator_info
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Table server {{ $labels.address }} runs release {{ $labels.release }}, unlike the coordinator at {{ $labels.instance }}."
      - alert: GradsumJobFailed
        expr: increase(gradsum_finished_jobs_total{outcome="failed"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A job at {{ $labels.instance }} has failed. The command gradsum jobs shows why."
      - alert: GradsumMemberLost
        expr: increase(gradsum_evictions_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A running job at {{ $labels.instance }} has lost a {{ $labels.role }}."
      # A first step may be long, as with torch.compile. If it hangs, stall_timeout fails the job.
      - alert: GradsumJobStalled
        expr: >-
          max by (job, instance, job_name) (changes(gradsum_steps_total[5m])) == 0
          and on(job, instance, job_name) gradsum_steps_total > 0
          and on(job, instance, job_name) gradsum_steps_total offset 5m > 0
          and on(job, instance, job_name) gradsum_state{state="running"} == 1
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_name }} at {{ $labels.instance }} has made no step for five minutes."
