"""The `keepstep report` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

from keepstep.cli.declaration import Argument, CliCommand, Option, command
from keepstep.cli.output import echo
from keepstep.system import private_files

DEFAULT_HTML_FILE = "report.html"


class _Command(CliCommand):
    """Treats `--html` without a value as `--html=`, which writes the report to the run directory."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        following = [*args[1:], "--"]
        rewritten = [
            "--html=" if one == "--html" and after.startswith("--") else one
            for one, after in zip(args, following, strict=False)
        ]
        return super().parse_args(ctx, rewritten)


@command(cls=_Command)
def report(
    run_dir: Annotated[str | None, Argument(metavar="[RUN_DIR]", help="Run directory of the job. [default: the newest in keepstep-runs]")] = None,
    run: Annotated[str | None, Option("--run", metavar="DIR", help="Same as RUN_DIR.")] = None,
    html: Annotated[str | None, Option("--html", metavar="[FILE]", help="Write a self-contained HTML report to FILE, or to report.html in the run directory if FILE is omitted.")] = None,
    reports: Annotated[list[Path] | None, Option("--reports", metavar="DIR", help="Also read the step reports in this run directory of another node. Can be repeated.")] = None,
) -> None:  # fmt: skip
    """Summarize a run's loss, step times, incidents and goodput.

    Works for running and finished jobs.
    """
    from keepstep.client.job import find_run
    from keepstep.errors import UsageError
    from keepstep.tools.report.collect import collect_stats

    found = find_run(run_dir, run)
    stats = collect_stats(found, reports or ())
    if html is None:
        from keepstep.client.views.status import ending_lines
        from keepstep.dashboard.figures import headline, notes, state_of

        echo(f"{found}: {state_of(stats)}")
        for line in ending_lines(stats.status):
            echo(f"  {line}")
        for name, figure, meaning in headline(stats):
            echo(f"  {name:<13} {figure:>9}  {meaning}")
        for note in notes(stats):
            echo(f"  {note}")
        return
    from keepstep.tools.report.page import page

    file = Path(html) if html else found.path / DEFAULT_HTML_FILE
    try:
        if html:
            file.write_text(page(stats), encoding="utf-8")
        else:
            private_files.replace(file, page(stats))
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror or error}") from None
    echo(f"{file}: {found}")
