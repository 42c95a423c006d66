# promtool test rules keepstep.rules.test.yml
rule_files:
  - keepstep.rules.yml
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      # a:1 and a:2 lose their controller; a:3 has no workers yet; the controller of b:1 is back after a moment.
      - series: 'keepstep_agent_controller_away_seconds{instance="a:1", job="agents"}'
        values: "0 0 30 90 150 0"
      - series: 'keepstep_agent_controller_away_seconds{instance="a:2", job="agents"}'
        values: "0 0 40 100 160 0"
      - series: 'keepstep_agent_controller_away_seconds{instance="a:3", job="agents"}'
        values: "0+60x5"
      - series: 'keepstep_agent_controller_away_seconds{instance="b:1", job="others"}'
        values: "0 50 0 0 0 0"
      - series: 'keepstep_agent_workers{instance="a:1", job="agents"}'
        values: "8x5"
      - series: 'keepstep_agent_workers{instance="a:2", job="agents"}'
        values: "8x5"
      - series: 'keepstep_agent_workers{instance="a:3", job="agents"}'
        values: "0x5"
      - series: 'keepstep_agent_workers{instance="b:1", job="others"}'
        values: "8x5"
    alert_rule_test:
      - {eval_time: 2m, alertname: KeepstepControllerAway, exp_alerts: []}
      - eval_time: 3m
        alertname: KeepstepControllerAway
        exp_alerts:
          - exp_labels: {severity: critical, job: agents}
            exp_annotations:
              summary: "Nodes have no controller: failures are not repaired, and workers will exit soon"
              description: "agents: 2 nodes, for over a minute. After 10 minutes without a step, or at --isolation-timeout, their workers exit. `keepstep status` shows the restart command."
              runbook_url: docs/operations.md#alert-controller-away
      - {eval_time: 5m, alertname: KeepstepControllerAway, exp_alerts: []}

  - interval: 1m
    input_series:
      # c:1 stops responding in training, c:2 while it recovers; c:3 is back after a moment; c:4 was seen to finish.
      - series: 'keepstep_job_state{state="running", instance="c:1", job="keepstep"}'
        values: "1x5 stale"
      - series: 'keepstep_job_state{state="finished", instance="c:1", job="keepstep"}'
        values: "0x5 stale"
      - series: 'keepstep_job_state{state="running", instance="c:2", job="keepstep"}'
        values: "1x4 0 stale"
      - series: 'keepstep_job_state{state="recovering", instance="c:2", job="keepstep"}'
        values: "0x4 1 stale"
      - series: 'keepstep_job_state{state="running", instance="c:3", job="keepstep"}'
        values: "1x5 stale 1x90"
      - series: 'keepstep_job_state{state="running", instance="c:4", job="keepstep"}'
        values: "1x4 0 stale"
      - series: 'keepstep_job_state{state="finished", instance="c:4", job="keepstep"}'
        values: "0x4 1 stale"
    alert_rule_test:
      - {eval_time: 7m, alertname: KeepstepJobGone, exp_alerts: []}
      - eval_time: 9m
        alertname: KeepstepJobGone
        exp_alerts: &gone
          - exp_labels: {severity: critical, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "A running job stopped responding: it ended, or its controller died"
              description: "c:1: run `keepstep status` on its machine."
              runbook_url: docs/operations.md#alert-job-gone
          - exp_labels: {severity: critical, instance: "c:2", job: keepstep}
            exp_annotations:
              summary: "A running job stopped responding: it ended, or its controller died"
              description: "c:2: run `keepstep status` on its machine."
              runbook_url: docs/operations.md#alert-job-gone
      - {eval_time: 60m, alertname: KeepstepJobGone, exp_alerts: *gone}
      - {eval_time: 70m, alertname: KeepstepJobGone, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: 'keepstep_protection{observe="0", instance="c:1", job="keepstep"}'
        values: "1 1 0x20"
      - series: 'keepstep_protection{observe="1", instance="c:2", job="keepstep"}'
        values: "0x25"
    alert_rule_test:
      - eval_time: 2m
        alertname: KeepstepProtectionOff
        exp_alerts: []
      - eval_time: 4m
        alertname: KeepstepProtectionOff
        exp_alerts:
          - exp_labels: {severity: critical, observe: "0", instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "Protection is off: the next failure may end the job"
              description: "c:1: a self-check failed. `keepstep status` shows the reason and the ranks."
              runbook_url: docs/operations.md#alert-protection-off

  - interval: 1m
    input_series:
      - series: 'keepstep_waiting_seconds{instance="c:1", job="keepstep"}'
        values: "0 30 90 0"
      - series: 'keepstep_job_state{state="running", instance="c:1", job="keepstep"}'
        values: "1 0 0 1"
      # c:2 and c:3 train on, while a spare or a migration's target waits for storage.
      - series: 'keepstep_waiting_seconds{instance="c:2", job="keepstep"}'
        values: "0+60x3"
      - series: 'keepstep_job_state{state="running", instance="c:2", job="keepstep"}'
        values: "1x3"
      - series: 'keepstep_waiting_seconds{instance="c:3", job="keepstep"}'
        values: "0+60x3"
      - series: 'keepstep_job_state{state="migrating", instance="c:3", job="keepstep"}'
        values: "1x3"
    alert_rule_test:
      - {eval_time: 1m, alertname: KeepstepWaitingForWorker, exp_alerts: []}
      - eval_time: 2m
        alertname: KeepstepWaitingForWorker
        exp_alerts:
          - exp_labels: {severity: critical, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "Training is stalled: the job waits for a worker or for storage"
              description: "c:1 has waited for 1m 30s. `keepstep status` says for what. If the wait times out, the job ends with code 75."
              runbook_url: docs/operations.md#alert-waiting-for-worker
      - {eval_time: 3m, alertname: KeepstepWaitingForWorker, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: 'keepstep_incident_open{instance="c:1", job="keepstep"}'
        values: "0 1 0 1 1 1 1 1"
    alert_rule_test:
      - {eval_time: 3m, alertname: KeepstepIncidentOpen, exp_alerts: []}
      - eval_time: 6m
        alertname: KeepstepIncidentOpen
        exp_alerts:
          - exp_labels: {severity: critical, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "An incident has been open for two minutes"
              description: "c:1: `keepstep incidents show N` shows the current phase."
              runbook_url: docs/operations.md#alert-incident-open

  - interval: 1m
    input_series:
      # Rehearsals raise no alert until one is stuck.
      - series: 'keepstep_job_state{state="rehearsing", instance="c:1", job="keepstep"}'
        values: "1x30"
      - series: 'keepstep_incident_open{instance="c:1", job="keepstep"}'
        values: "1x30"
      - series: 'keepstep_incidents_total{cause="rehearsal", resolution="rebuilt", instance="c:1", job="keepstep"}'
        values: "0+1x30"
      - series: 'keepstep_steps_committed_total{instance="c:1", job="keepstep"}'
        values: "50x30"
    alert_rule_test:
      - {eval_time: 10m, alertname: KeepstepIncidentOpen, exp_alerts: []}
      - {eval_time: 10m, alertname: KeepstepManyIncidents, exp_alerts: []}
      - eval_time: 25m
        alertname: KeepstepNoProgress
        exp_alerts:
          - exp_labels: {severity: critical, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "The job is running but not committing steps"
              description: "c:1: no new step in 20 minutes."
              runbook_url: docs/operations.md#alert-no-progress

  - interval: 1m
    input_series:
      - series: 'keepstep_steps_committed_total{instance="c:1", job="keepstep"}'
        values: "0+10x5 50x40"
      - series: 'keepstep_job_state{state="running", instance="c:1", job="keepstep"}'
        values: "1x50"
      - series: 'keepstep_steps_committed_total{instance="c:2", job="keepstep"}'
        values: "0x50"
      - series: 'keepstep_job_state{state="running", instance="c:2", job="keepstep"}'
        values: "0x50"
    alert_rule_test:
      - {eval_time: 14m, alertname: KeepstepNoProgress, exp_alerts: []}
      - eval_time: 30m
        alertname: KeepstepNoProgress
        exp_alerts:
          - exp_labels: {severity: critical, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "The job is running but not committing steps"
              description: "c:1: no new step in 20 minutes."
              runbook_url: docs/operations.md#alert-no-progress

  - interval: 1m
    input_series:
      - series: 'keepstep_spares{readiness="hot", instance="c:1", job="keepstep"}'
        values: "1 0x20"
      - series: 'keepstep_spares{readiness="warm", instance="c:1", job="keepstep"}'
        values: "0x20"
      - series: 'keepstep_spares_wanted{instance="c:1", job="keepstep"}'
        values: "1x20"
      - series: 'keepstep_job_state{state="running", instance="c:1", job="keepstep"}'
        values: "1x20"
    alert_rule_test:
      - {eval_time: 3m, alertname: KeepstepNoSpare, exp_alerts: []}
      - eval_time: 10m
        alertname: KeepstepNoSpare
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "No spare is ready: the next failure must wait for a new worker"
              description: "c:1 was started with spares and has none."
              runbook_url: docs/operations.md#alert-no-spare

  - interval: 1m
    input_series:
      - series: 'keepstep_incidents_total{cause="death", resolution="rebuilt", instance="c:1", job="keepstep"}'
        values: "0x10 3x60"
      - series: 'keepstep_incidents_total{cause="node", resolution="rebuilt", instance="c:1", job="keepstep"}'
        values: "0x20 3x60"
      - series: 'keepstep_steps_lost_total{instance="c:1", job="keepstep"}'
        values: "0x20 40x60"
      - series: 'keepstep_incidents_inexact_total{instance="c:1", job="keepstep"}'
        values: "0x90"
      - series: 'keepstep_ledger_lost{instance="c:1", job="keepstep"}'
        values: "0x90"
      - series: 'keepstep_unkept_ranks{instance="c:1", job="keepstep"}'
        values: "0x10 8x80"
      - series: 'keepstep_uncovered_ranks{instance="c:1", job="keepstep"}'
        values: "2x3 0x6 4x80"
      - series: 'keepstep_nodes{state="silent", instance="c:1", job="keepstep"}'
        values: "0x10 1x80"
      - series: 'keepstep_nodes{state="connected", instance="c:1", job="keepstep"}'
        values: "9x90"
      - series: 'keepstep_webhook_calls_total{outcome="dropped", instance="c:1", job="keepstep"}'
        values: "0x90"
    alert_rule_test:
      - {eval_time: 15m, alertname: KeepstepManyIncidents, exp_alerts: []}
      - {eval_time: 15m, alertname: KeepstepStepsLost, exp_alerts: []}
      - {eval_time: 30m, alertname: KeepstepInexact, exp_alerts: []}
      - {eval_time: 30m, alertname: KeepstepLedgerLost, exp_alerts: []}
      - {eval_time: 30m, alertname: KeepstepWebhookDropped, exp_alerts: []}
      - {eval_time: 5m, alertname: KeepstepNodeAway, exp_alerts: []}
      - eval_time: 30m
        alertname: KeepstepNodeAway
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "Some agents are disconnected or missing heartbeats"
              description: "c:1: 1 nodes. Their workers may still train; failures there are detected late."
              runbook_url: docs/operations.md#alert-node-away
      - eval_time: 30m
        alertname: KeepstepRecordsUnkept
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "Some ranks' state has no backup on another node"
              description: "c:1: 8 ranks. The loss of their node could not be recovered, or in model-aware mode not exactly."
              runbook_url: docs/operations.md#alert-state-not-backed-up
      - {eval_time: 3m, alertname: KeepstepRanksUncovered, exp_alerts: []}
      - eval_time: 30m
        alertname: KeepstepRanksUncovered
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "Some ranks have no complete mirror"
              description: "c:1: 4 ranks. Losing the last copy of a shard would roll all ranks back."
              runbook_url: docs/operations.md#alert-mirrors-incomplete
    promql_expr_test:
      - expr: count(ALERTS{alertname="KeepstepManyIncidents", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: "{}", value: 1}]
      - expr: count(ALERTS{alertname="KeepstepStepsLost", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: "{}", value: 1}]

  - interval: 1m
    input_series:
      - series: 'keepstep_incidents_inexact_total{instance="c:1", job="keepstep"}'
        values: "0x5 1x20"
      - series: 'keepstep_ledger_lost{instance="c:1", job="keepstep"}'
        values: "0x5 1x20"
      - series: 'keepstep_webhook_calls_total{outcome="dropped", instance="c:1", job="keepstep"}'
        values: "0x5 2x20"
      - series: 'keepstep_ledger_write_seconds_sum{instance="c:1", job="keepstep"}'
        values: "0+30x40"
      - series: 'keepstep_ledger_write_seconds_count{instance="c:1", job="keepstep"}'
        values: "0+60x40"
      - series: 'keepstep_worker_gate_seconds_sum{worker="0", rank="0", instance="a:1", job="keepstep"}'
        values: "0+20x40"
      - series: 'keepstep_worker_step_seconds_sum{worker="0", rank="0", instance="a:1", job="keepstep"}'
        values: "0+60x40"
      - series: 'keepstep_worker_gate_seconds_sum{worker="1", rank="1", instance="a:1", job="keepstep"}'
        values: "0+9x40"
      - series: 'keepstep_worker_step_seconds_sum{worker="1", rank="1", instance="a:1", job="keepstep"}'
        values: "0+60x40"
      - series: 'keepstep_worker_gate_seconds_sum{worker="2", rank="2", instance="a:2", job="keepstep"}'
        values: "0+1x40"
      - series: 'keepstep_worker_step_seconds_sum{worker="2", rank="2", instance="a:2", job="keepstep"}'
        values: "0+60x40"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KeepstepInexact"}', value: 1}
          - {labels: '{alertname="KeepstepLedgerLost"}', value: 1}
          - {labels: '{alertname="KeepstepWebhookDropped"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertname=~"KeepstepLedgerSlow|KeepstepGateSlow", alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="KeepstepLedgerSlow", instance="c:1"}', value: 1}
          - {labels: '{alertname="KeepstepGateSlow", instance="a:1"}', value: 1}
    alert_rule_test:
      - eval_time: 30m
        alertname: KeepstepGateSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1", job: keepstep}
            exp_annotations:
              summary: "The commit barrier adds over 11% to the steps of even the slowest rank of a node"
              description: "a:1: it adds 17.65% to each step."
              runbook_url: docs/operations.md#alert-commit-barrier-slow

  - interval: 1m
    input_series:
      # The uplink stays lossy, the spine's delay passes at once, and one of two queues lasts.
      - series: 'keepstep_net_suspect{component="link n3 -> leaf1", symptom="loss", instance="c:1", job="keepstep"}'
        values: "1x40"
      - series: 'keepstep_net_suspect{component="switch spine0", symptom="delay", instance="c:1", job="keepstep"}'
        values: "_ 1 stale"
      - series: 'keepstep_net_suspect{component="link leaf0 -> spine1", symptom="congestion", instance="c:1", job="keepstep"}'
        values: "1x40"
      - series: 'keepstep_net_suspect{component="link leaf1 -> spine1", symptom="congestion", instance="c:1", job="keepstep"}'
        values: "1x20 stale 1x20"
    alert_rule_test:
      - {eval_time: 0m, alertname: KeepstepNetworkFault, exp_alerts: []}
      - eval_time: 2m
        alertname: KeepstepNetworkFault
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep, component: "link n3 -> leaf1", symptom: loss}
            exp_annotations:
              summary: "A link or switch loses, damages or delays packets"
              description: "c:1: loss at link n3 -> leaf1. `keepstep net diagnose` shows the evidence and the affected hosts."
              runbook_url: docs/operations.md#alert-network-fault
      - {eval_time: 29m, alertname: KeepstepNetworkCongested, exp_alerts: []}
      - eval_time: 31m
        alertname: KeepstepNetworkCongested
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep, component: "link leaf0 -> spine1", symptom: congestion}
            exp_annotations:
              summary: "A link or switch has been congested for 30 minutes"
              description: "c:1: link leaf0 -> spine1. `keepstep net matrix --measure queueing` shows the pairs."
              runbook_url: docs/operations.md#alert-network-congested

  - interval: 1m
    input_series:
      # c:2 recovers in time. The clock of n2 is behind, and that of n3 is within its error bound.
      - series: 'keepstep_net_hosts{state="silent", instance="c:1", job="keepstep"}'
        values: "2x12"
      - series: 'keepstep_net_hosts{state="reporting", instance="c:1", job="keepstep"}'
        values: "6x12"
      - series: 'keepstep_net_hosts{state="silent", instance="c:2", job="keepstep"}'
        values: "1x3 0x9"
      - series: 'keepstep_net_data_age_seconds{instance="c:1", job="keepstep"}'
        values: "0+60x12"
      - series: 'keepstep_net_data_age_seconds{instance="c:2", job="keepstep"}'
        values: "0+60x3 1x9"
      - series: 'keepstep_net_clock_offset_seconds{host="n2", instance="c:1", job="keepstep"}'
        values: "-2.5x12"
      - series: 'keepstep_net_clock_bound_seconds{host="n2", instance="c:1", job="keepstep"}'
        values: "0.5x12"
      - series: 'keepstep_net_clock_offset_seconds{host="n3", instance="c:1", job="keepstep"}'
        values: "0.2x12"
      - series: 'keepstep_net_clock_bound_seconds{host="n3", instance="c:1", job="keepstep"}'
        values: "0.15x12"
    alert_rule_test:
      - {eval_time: 4m, alertname: KeepstepProberSilent, exp_alerts: []}
      - eval_time: 6m
        alertname: KeepstepProberSilent
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep, state: silent}
            exp_annotations:
              summary: "Some hosts do not report network measurements"
              description: "c:1: 2 hosts. Faults on their links go unnoticed."
              runbook_url: docs/operations.md#alert-prober-silent
      - {eval_time: 5m, alertname: KeepstepNetworkUnmeasured, exp_alerts: []}
      - eval_time: 6m
        alertname: KeepstepNetworkUnmeasured
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "The fleet monitor has no recent measurements"
              description: "c:1: no probe was measured for 6m 0s."
              runbook_url: docs/operations.md#alert-network-unmeasured
      - {eval_time: 9m, alertname: KeepstepClockOffset, exp_alerts: []}
      - eval_time: 11m
        alertname: KeepstepClockOffset
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep, host: n2}
            exp_annotations:
              summary: "A host's clock is more than 100 ms off"
              description: "c:1: n2 differs from the reference host by at least 2s."
              runbook_url: docs/operations.md#alert-clock-offset

  - name: lasting storage problems alert, and passing ones do not
    interval: 1m
    input_series:
      - series: 'keepstep_directory_problems{directory="checkpoint", instance="c:1", job="keepstep"}'
        values: "1x5 0x15"
      - series: 'keepstep_directory_problems{directory="run", instance="c:1", job="keepstep"}'
        values: "0 0 1 1 0x16"
      - series: 'keepstep_checkpoint_failing{instance="c:1", job="keepstep"}'
        values: "1x17 0x2"
      # c:2 saves normally or has no --checkpoint-dir: both export 0. One save of c:3 fails, and its retry succeeds.
      - series: 'keepstep_checkpoint_failing{instance="c:2", job="keepstep"}'
        values: "0x20"
      - series: 'keepstep_checkpoint_failing{instance="c:3", job="keepstep"}'
        values: "0x13 1x3 0x2"
    alert_rule_test:
      - eval_time: 3m
        alertname: KeepstepDirectoryProblem
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep, directory: checkpoint}
            exp_annotations:
              summary: "A node has a problem with the checkpoint or run directory"
              description: "c:1: the checkpoint directory. keepstep status names the nodes and the cause."
              runbook_url: docs/operations.md#alert-directory-problem
      - {eval_time: 7m, alertname: KeepstepDirectoryProblem, exp_alerts: []}
      - {eval_time: 14m, alertname: KeepstepCheckpointFailing, exp_alerts: []}
      - eval_time: 16m
        alertname: KeepstepCheckpointFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: "c:1", job: keepstep}
            exp_annotations:
              summary: "Checkpoints are not being saved"
              description: "c:1: a preemption may lose the steps since the newest checkpoint."
              runbook_url: docs/operations.md#alert-checkpoint-failing
      - {eval_time: 19m, alertname: KeepstepCheckpointFailing, exp_alerts: []}
