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
      - reference/scripts/protection.md
      - reference/scripts/restored-state.md
      - reference/scripts/loaders.md
      - reference/scripts/sandbox.md
      - reference/scripts/file-operations.md
      - reference/scripts/changed-files.md
      - reference/scripts/trackers.md
      - reference/scripts/services.md
      - reference/scripts/launch-commands.md
  - Recovery in detail:
      - reference/recovery/placement.md
      - reference/recovery/idle-spares.md
      - reference/recovery/mirrors.md
      - reference/recovery/script-restarts.md
  - Checks in detail:
      - reference/checks/prove.md
      - reference/checks/drills.md
      - reference/checks/repeated-steps.md
      - reference/checks/diagnostics.md
  - Checkpoints in detail:
      - reference/checkpoints/saving.md
      - reference/checkpoints/resuming.md
      - reference/checkpoints/script-files.md
      - reference/checkpoints/resume-changes.md
  - GPUs in detail:
      - reference/gpus/gpu-jobs.md
      - reference/gpus/nccl.md
  - Operation in detail:
      - reference/operation/incident-evidence.md
      - reference/operation/dashboard.md
      - reference/operation/exceptions.md
      - reference/operation/migration-rules.md
      - reference/operation/resize-rules.md
      - reference/operation/fleet-monitor.md
  - Deployment in detail:
      - reference/deployment/sizing-formulas.md
      - reference/deployment/host-memory.md
      - reference/deployment/multi-node.md
      - reference/deployment/listeners.md
      - reference/deployment/earlier-releases.md
  - Schedulers in detail:
      - reference/schedulers/slurm-submit.md
      - reference/schedulers/slurm-jobs.md
      - reference/schedulers/kubernetes-jobs.md
  - Model-aware mode in detail:
      - reference/model-aware/model-aware-loops.md
      - reference/model-aware/registered-state.md
      - reference/model-aware/loader-state.md
      - reference/model-aware/resized-state.md
  - Design:
      - design/architecture.md
      - design/recovery-protocol.md
      - design/transparent.md
  - benchmarks.md
