"""One module per `keepstep` command."""
