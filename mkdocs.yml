site_name: Keepstep
site_description: Fault tolerance for distributed PyTorch training
site_dir: build/site
use_directory_urls: false  # the site can be opened from disk
strict: true
exclude_docs: |
  *.py
  __pycache__/

hooks:
  - docs/hooks.py

theme:
  name: material
  font: false  # load nothing from the network
  features: [navigation.sections, content.code.copy]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false

nav:
  - Start here:
      - index.md
      - getting-started.md
      - tutorial.md
      - troubleshooting.md
      - concepts.md
      - limitations.md
      - promises.md
  - Protect a script:
      - guides/unmodified-scripts.md
      - guides/launchers.md
      - guides/verification.md
      - guides/spares.md
      - guides/sharded-models.md
      - guides/checkpoints.md
      - guides/resuming-with-changes.md
      - guides/nan.md
      - guides/changing-files.md
      - guides/external-resources.md
      - guides/gpus.md
  - Operate a job:
      - operations.md
      - guides/inspection.md
      - guides/migration.md
      - guides/elastic.md
      - guides/network.md
      - guides/cost-estimates.md
  - Deployment:
      - deployment/sizing.md
      - deployment/storage.md
      - deployment/multi-node.md
      - deployment/slurm.md
      - deployment/kubernetes.md
      - deployment/systemd.md
      - deployment/security.md
      - deployment/monitoring.md
      - deployment/upgrades.md
  - Model-aware mode:
      - guides/model-aware/training-script.md
      - guides/model-aware/state.md
      - guides/model-aware/data-loading.md
      - guides/model-aware/logging-and-saving.md
      - guides/model-aware/resizing.md
      - reference/rejected-patterns.md
      - reference/python-api.md
  - Reference:
      - reference/cli.md
      - reference/settings.md
      - reference/torchrun.md
      - reference/pytorch.md
      - reference/integrations.md
      - reference/input.md
      - reference/timeouts.md
      - reference/exit-codes.md
      - reference/metrics.md
      - reference/signals.md
      - reference/policy.md
      - reference/cost-model.md
      - reference/traces.md
      - reference/topology.md
      - reference/http-api.md
      - reference/json-output.md
      - reference/run-directory.md
      - reference/guarantee.md
  - Scripts in detail:
      - reference/protection.md
      - reference/restored-state.md
      - reference/loaders.md
      - reference/sandbox.md
      - reference/file-operations.md
      - reference/changed-files.md
      - reference/trackers.md
      - reference/services.md
      - reference/vllm.md
      - reference/launch-commands.md
  - Recovery in detail:
      - reference/placement.md
      - reference/spare-startup.md
      - reference/backfill.md
      - reference/mirrors.md
      - reference/script-restarts.md
      - reference/nan-retries.md
  - Checks in detail:
      - reference/prove.md
      - reference/drills.md
      - reference/repeated-steps.md
      - reference/diagnostics.md
  - Checkpoints in detail:
      - reference/saving.md
      - reference/resuming.md
      - reference/resume-changes.md
      - reference/exporting.md
  - GPUs in detail:
      - reference/gpu-assignment.md
      - reference/gpu-costs.md
      - reference/cuda-graphs.md
      - reference/nccl.md
  - Operation in detail:
      - reference/incident-evidence.md
      - reference/dashboard.md
      - reference/exceptions.md
      - reference/storage-outages.md
      - reference/migration-rules.md
      - reference/exclusions.md
      - reference/resize-rules.md
      - reference/fleet-monitor.md
  - Deployment in detail:
      - reference/sizing-formulas.md
      - reference/host-memory.md
      - reference/addresses.md
      - reference/failover.md
      - reference/listeners.md
      - reference/webhooks.md
      - reference/earlier-releases.md
  - Schedulers in detail:
      - reference/slurm-submit.md
      - reference/slurm-srun.md
      - reference/slurm-variables.md
      - reference/slurm-preemption.md
      - reference/kubernetes-jobs.md
      - reference/pod-templates.md
  - Model-aware mode in detail:
      - reference/model-aware-loops.md
      - reference/registered-state.md
      - reference/loader-state.md
      - reference/resized-state.md
  - Design:
      - design/architecture.md
      - design/recovery-protocol.md
      - design/transparent.md
  - benchmarks.md
