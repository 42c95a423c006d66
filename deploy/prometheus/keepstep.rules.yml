# Alerts for Keepstep jobs. Each has a section in the runbook, docs/operations.md.
# Checked by `promtool check rules` and by keepstep.rules.test.yml.
groups:
  - name: keepstep
    rules:
      # A dead controller exports nothing, so this alert reads the agents. Start them with --metrics-port.
      - alert: KeepstepControllerAway
        expr: count by (job) (keepstep_agent_controller_away_seconds > 60 and on (instance, job) keepstep_agent_workers > 0)
        labels:
          severity: critical
        annotations:
          summary: "Nodes have no controller: failures are not repaired, and workers will exit soon"
          description: "{{ $labels.job }}: {{ $value }} nodes, for over a minute. After 10 minutes without a step, or at --isolation-timeout, their workers exit. `keepstep status` shows the restart command."
          runbook_url: docs/operations.md#alert-controller-away

      # A failed scrape (up == 0) ends the series immediately, like a removed target.
      - alert: KeepstepJobGone
        expr: max by (instance, job) (last_over_time(keepstep_job_state{state!~"finished|failed"}[1h])) == 1 unless on (instance, job) keepstep_job_state
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "A running job stopped responding: it ended, or its controller died"
          description: "{{ $labels.instance }}: run `keepstep status` on its machine."
          runbook_url: docs/operations.md#alert-job-gone

      - alert: KeepstepProtectionOff
        expr: keepstep_protection{observe="0"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Protection is off: the next failure may end the job"
          description: "{{ $labels.instance }}: a self-check failed. `keepstep status` shows the reason and the ranks."
          runbook_url: docs/operations.md#alert-protection-off

      # A spare may wait for storage while the ranks train, which is no stall.
      - alert: KeepstepWaitingForWorker
        expr: keepstep_waiting_seconds > 60 unless on (instance, job) keepstep_job_state{state=~"running|migrating"} == 1
        labels:
          severity: critical
        annotations:
          summary: "Training is stalled: the job waits for a worker or for storage"
          description: "{{ $labels.instance }} has waited for {{ $value | humanizeDuration }}. `keepstep status` says for what. If the wait times out, the job ends with code 75."
          runbook_url: docs/operations.md#alert-waiting-for-worker

      - alert: KeepstepIncidentOpen
        expr: keepstep_incident_open == 1 unless on (instance, job) keepstep_job_state{state="rehearsing"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "An incident has been open for two minutes"
          description: "{{ $labels.instance }}: `keepstep incidents show N` shows the current phase."
          runbook_url: docs/operations.md#alert-incident-open

      - alert: KeepstepNoProgress
        expr: increase(keepstep_steps_committed_total[10m]) == 0 and on (instance, job) keepstep_job_state{state=~"running|rehearsing"} == 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "The job is running but not committing steps"
          description: "{{ $labels.instance }}: no new step in 20 minutes."
          runbook_url: docs/operations.md#alert-no-progress

      - alert: KeepstepNoSpare
        expr: sum by (instance, job) (keepstep_spares{readiness=~"hot|warm"}) == 0 and on (instance, job) keepstep_spares_wanted > 0 and on (instance, job) keepstep_job_state{state="running"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No spare is ready: the next failure must wait for a new worker"
          description: "{{ $labels.instance }} was started with spares and has none."
          runbook_url: docs/operations.md#alert-no-spare

      - alert: KeepstepManyIncidents
        expr: sum by (instance, job) (increase(keepstep_incidents_total{cause!="rehearsal"}[1h])) > 3
        labels:
          severity: warning
        annotations:
          summary: "More than three incidents in an hour"
          description: "{{ $labels.instance }}: {{ $value | humanize }} incidents in the last hour. Do they share a node, a rank or a step?"
          runbook_url: docs/operations.md#alert-many-incidents

      - alert: KeepstepStepsLost
        expr: increase(keepstep_steps_lost_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Committed steps were lost"
          description: "{{ $labels.instance }}: {{ $value | humanize }} committed steps were lost in the last hour."
          runbook_url: docs/operations.md#alert-steps-lost

      - alert: KeepstepInexact
        expr: increase(keepstep_incidents_inexact_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A recovery was not bit-identical"
          description: "{{ $labels.instance }}: `keepstep incidents show N` gives the reason."
          runbook_url: docs/operations.md#alert-inexact

      - alert: KeepstepNodeAway
        expr: sum by (instance, job) (keepstep_nodes{state=~"silent|disconnected"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Some agents are disconnected or missing heartbeats"
          description: "{{ $labels.instance }}: {{ $value }} nodes. Their workers may still train; failures there are detected late."
          runbook_url: docs/operations.md#alert-node-away

      - alert: KeepstepRecordsUnkept
        expr: keepstep_unkept_ranks > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Some ranks' state has no backup on another node"
          description: "{{ $labels.instance }}: {{ $value }} ranks. The loss of their node could not be recovered, or in model-aware mode not exactly."
          runbook_url: docs/operations.md#alert-state-not-backed-up

      - alert: KeepstepRanksUncovered
        expr: keepstep_uncovered_ranks > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Some ranks have no complete mirror"
          description: "{{ $labels.instance }}: {{ $value }} ranks. Losing the last copy of a shard would roll all ranks back."
          runbook_url: docs/operations.md#alert-mirrors-incomplete

      - alert: KeepstepDirectoryProblem
        expr: keepstep_directory_problems > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A node has a problem with the checkpoint or run directory"
          description: "{{ $labels.instance }}: the {{ $labels.directory }} directory. keepstep status names the nodes and the cause."
          runbook_url: docs/operations.md#alert-directory-problem

      - alert: KeepstepCheckpointFailing
        expr: keepstep_checkpoint_failing == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Checkpoints are not being saved"
          description: "{{ $labels.instance }}: a preemption may lose the steps since the newest checkpoint."
          runbook_url: docs/operations.md#alert-checkpoint-failing

      - alert: KeepstepLedgerLost
        expr: keepstep_ledger_lost == 1
        labels:
          severity: warning
        annotations:
          summary: "The ledger cannot be written"
          description: "{{ $labels.instance }}: training continues, but new events are only in memory. Is the disk of the run directory full?"
          runbook_url: docs/operations.md#alert-ledger-lost

      - alert: KeepstepLedgerSlow
        expr: rate(keepstep_ledger_write_seconds_sum[10m]) / rate(keepstep_ledger_write_seconds_count[10m]) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Ledger writes are slow, which delays every recovery"
          description: "{{ $labels.instance }}: {{ $value | humanizeDuration }} per write."
          runbook_url: docs/operations.md#alert-ledger-slow

      - alert: KeepstepGateSlow
        expr: min by (instance, job) (rate(keepstep_worker_gate_seconds_sum{rank!=""}[5m]) / clamp_min(rate(keepstep_worker_step_seconds_sum{rank!=""}[5m]) - rate(keepstep_worker_gate_seconds_sum{rank!=""}[5m]), 0)) > 1 / 9
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The commit barrier adds over 11% to the steps of even the slowest rank of a node"
          description: "{{ $labels.instance }}: it adds {{ $value | humanizePercentage }} to each step."
          runbook_url: docs/operations.md#alert-commit-barrier-slow

      - alert: KeepstepWebhookDropped
        expr: increase(keepstep_webhook_calls_total{outcome="dropped"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Webhook messages were dropped"
          description: "{{ $labels.instance }}: {{ $value | humanize }} messages could not be delivered."
          runbook_url: docs/operations.md#alert-webhook-dropped

  # These series exist only with --net-monitor, or from `keepstep monitor`.
  - name: keepstep-network
    rules:
      - alert: KeepstepNetworkFault
        expr: keepstep_net_suspect{symptom!="congestion"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A link or switch loses, damages or delays packets"
          description: "{{ $labels.instance }}: {{ $labels.symptom }} at {{ $labels.component }}. `keepstep net diagnose` shows the evidence and the affected hosts."
          runbook_url: docs/operations.md#alert-network-fault

      # Training fills queues by itself, so only lasting congestion is reported.
      - alert: KeepstepNetworkCongested
        expr: keepstep_net_suspect{symptom="congestion"} == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "A link or switch has been congested for 30 minutes"
          description: "{{ $labels.instance }}: {{ $labels.component }}. `keepstep net matrix --measure queueing` shows the pairs."
          runbook_url: docs/operations.md#alert-network-congested

      - alert: KeepstepProberSilent
        expr: keepstep_net_hosts{state="silent"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Some hosts do not report network measurements"
          description: "{{ $labels.instance }}: {{ $value }} hosts. Faults on their links go unnoticed."
          runbook_url: docs/operations.md#alert-prober-silent

      - alert: KeepstepNetworkUnmeasured
        expr: keepstep_net_data_age_seconds > 300
        labels:
          severity: warning
        annotations:
          summary: "The fleet monitor has no recent measurements"
          description: "{{ $labels.instance }}: no probe was measured for {{ $value | humanizeDuration }}."
          runbook_url: docs/operations.md#alert-network-unmeasured

      - alert: KeepstepClockOffset
        expr: abs(keepstep_net_clock_offset_seconds) - keepstep_net_clock_bound_seconds > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A host's clock is more than 100 ms off"
          description: "{{ $labels.instance }}: {{ $labels.host }} differs from the reference host by at least {{ $value | humanizeDuration }}."
          runbook_url: docs/operations.md#alert-clock-offset
