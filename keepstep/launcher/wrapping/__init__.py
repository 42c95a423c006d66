"""Run the user's own launcher or shell script, and start a Keepstep job where it would start its ranks.

`command` runs it with `site/sitecustomize.py` on PYTHONPATH, which installs `hooks` in its Python processes.
A hook starts a second `keepstep run` with the launcher's sizes and environment, to which `job` adds the
user's options.

Tests: `tests/unit/launcher/test_checkpoint_dirs.py`, `tests/integration/launch/test_wrapped_commands.py` and
`tests/transparent/test_launchers.py`.
"""
