"""The live dashboard of a job: its server, its page, and the figures that it shares with the HTML report."""
