"""Keepstep creates its files through `keepstep.system.private_files`, and the modules that do not have a reason."""

import ast
import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[1] / "keepstep"
# A name that ends in a slash stands for a package.
EXEMPT = {
    "the rule itself": "system/private_files.py",
    "files that the user has asked for": """
        checkpoint/safetensors_export.py cli/commands/checkpoint.py cli/commands/demo.py cli/commands/net.py
        cli/commands/report.py tools/cost/view.py tools/demo/ tools/prove/folder.py tools/report/incident_trace.py
    """,
    "the script's files, and stand-ins for them": """
        agent/workers/stale_locks.py transparent/integrations/ transparent/journal/ transparent/sandbox/
        transparent/process/script_environment.py transparent/restarting/guard.py transparent/undo/
        transparent/snapshot/interpreter/library_values.py transparent/snapshot/type_rules/files.py
    """,
    "files in a private directory, or that exist already": """
        agent/workers/cleanup.py agent/workers/kept_directory.py launcher/wrapping/command.py
        launcher/wrapping/hooks.py ledger/files.py model_aware/doctor_workload.py
        tools/doctor/gpu/ transparent/process/compiler_loading.py transparent/startup/spare.py
        wire/memory/background.py
    """,
    "reports that root may hand to the job's user": "client/health_reports.py",
    "no file of a job": """
        agent/workers/prestart.py cli/launch_options.py native/build.py transparent/drill/launcher.py
        transparent/startup/drill_main.py worker/process/priority.py
    """,
}
CREATING = re.compile(r"mkdir|makedirs|mkfifo|touch|write_text|write_bytes|copyfile|copy2|copytree")
WRITING_MODE = re.compile(r"[wax][bt+]*(:\w+)?")
PRIVATE_MODES = (0o600, 0o700)


def creates_unguarded(call: ast.Call) -> bool:
    """Return whether a call may create a file or a directory that other users can read."""
    text = ast.unparse(call.func)
    name = text.rpartition(".")[2]
    values = [*call.args, *(keyword.value for keyword in call.keywords)]
    constants = [value.value for value in values if isinstance(value, ast.Constant)]
    keywords = {keyword.arg for keyword in call.keywords}
    if text.startswith("private_files.") or keywords & {"opener", "fileobj"}:
        return False
    if any(mode in constants for mode in PRIVATE_MODES) and name != "makedirs" and "parents" not in keywords:
        return False
    if text in ("os.open", "posix.open"):
        return "O_CREAT" in ast.unparse(call) or len(values) > 2
    if name == "open":
        return any(isinstance(value, str) and WRITING_MODE.fullmatch(value) for value in constants)
    return bool(CREATING.fullmatch(name)) or text in ("shutil.copy", "shutil.move", "logging.FileHandler")


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        *((code, True) for code in ("path.write_text(x)", "open(p, 'ab')", "p.open(mode='w')", "p.mkdir()")),
        ("os.open(p, os.O_CREAT | os.O_WRONLY, 0o644)", True),
        ("p.mkdir(0o700, parents=True)", True),  # the parents would get the umask
        *((code, False) for code in ("open(p)", "open(p, 'w', opener=opener)", "os.open(p, os.O_RDONLY)")),
    ],
)
def test_search_finds_a_call_that_creates_a_file(code, is_found):
    assert creates_unguarded(ast.parse(code, mode="eval").body) == is_found


@pytest.mark.slow
def test_no_module_creates_files_in_another_way():
    found = {
        f"{path.relative_to(PACKAGE)}:{node.lineno}"
        for path in PACKAGE.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Call) and creates_unguarded(node)
    }
    exempt = tuple(name for names in EXEMPT.values() for name in names.split())
    assert not sorted(place for place in found if not place.startswith(exempt)), (
        "use keepstep.system.private_files"
    )
    assert not [name for name in exempt if not any(place.startswith(name) for place in found)], "not needed"
