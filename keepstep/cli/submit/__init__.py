"""The subcommands of `keepstep submit`, one module per scheduler."""
