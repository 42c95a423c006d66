"""Structural rules that the import-linter contracts in pyproject.toml cannot express."""

import ast
import collections
import graphlib
import re
import subprocess
import sys
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).resolve().parents[1]
STANDALONE = {"keepstep.controller.verify_ledger"}  # a script at a published path, which imports nothing


@pytest.fixture(scope="module")
def graph():
    """All imports, including those inside functions and under TYPE_CHECKING."""
    return grimp.build_graph("keepstep", include_external_packages=True, cache_dir=None)


@pytest.mark.slow
def test_no_import_cycles(graph):
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    imports["keepstep"] = set()  # loads the public API on demand
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"import cycle: {' <- '.join(error.args[1])}")


def test_no_cycles_between_the_children_of_any_package(graph):
    imports = collections.defaultdict(set)
    for module in graph.modules:
        for imported in graph.find_modules_directly_imported_by(module) - STANDALONE:
            ours, theirs = module.split("."), imported.split(".")
            depth = next((n for n, (a, b) in enumerate(zip(ours, theirs, strict=False), 1) if a != b), 0)
            if depth > 1:
                imports[".".join(ours[:depth])].add(".".join(theirs[:depth]))
    assert "keepstep.worker.groups" in imports["keepstep.worker.session"]
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"cycle: {' <- '.join(error.args[1])}")


@pytest.mark.parametrize(
    ("package", "allowed"),
    [
        ("core", set()),
        ("system", set()),
        ("wire", set()),
        ("checkpoint", {"torch"}),
        ("worker.transfer", {"torch"}),
        ("worker", {"torch", "numpy"}),
        ("model_aware", {"torch", "numpy"}),
    ],
)
def test_training_process_depends_only_on_torch(graph, package, allowed):
    imported = {
        imported.partition(".")[0]
        for module in {f"keepstep.{package}", *graph.find_descendants(f"keepstep.{package}")}
        for imported in graph.find_modules_directly_imported_by(module)
    }
    assert imported - sys.stdlib_module_names <= {"keepstep", *allowed}


def test_numpy_is_imported_only_inside_functions(graph):
    """A worker records NumPy's random state if the script uses NumPy, but does not require it."""
    for module in graph.find_modules_that_directly_import("numpy"):
        if module.startswith(("keepstep.model_aware.", "keepstep.worker.")):
            for detail in graph.get_import_details(importer=module, imported="numpy"):
                lines = (ROOT / f"{module.replace('.', '/')}.py").read_text().splitlines()
                assert lines[detail["line_number"] - 1].startswith(" "), module


def test_cli_starts_without_torch():
    code = "import sys, keepstep.cli.main; sys.exit('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], timeout=60, capture_output=True, text=True)
    assert done.returncode == 0, f"the CLI imported torch\n{done.stderr}"


@pytest.mark.slow
def test_every_module_has_a_docstring():
    missing = [
        str(path.relative_to(ROOT))
        for folder in ("keepstep", "examples", "benchmarks", "tests")
        for path in sorted((ROOT / folder).rglob("*.py"))
        if not ast.get_docstring(ast.parse(path.read_text(encoding="utf-8")))
    ]
    assert not missing


# Names that cannot change, because they are public, stored or a wire tag.
SHARED_CLASS_NAMES = {
    "Run": ["model_aware/api.py", "model_aware/fallback.py"],  # `keepstep.init` returns either
}


def test_class_names_are_unique():
    files = collections.defaultdict(list)
    for path in sorted((ROOT / "keepstep").rglob("*.py")):
        for name in re.findall(r"\nclass ([A-Za-z]\w*)", path.read_text(encoding="utf-8")):
            files[name].append(str(path.relative_to(ROOT / "keepstep")))
    shared = {name: paths for name, paths in files.items() if len(paths) > 1}
    assert shared == SHARED_CLASS_NAMES, "rename one, or begin it with _ if it never leaves its module"


def test_each_top_level_package_says_where_to_start_reading():
    for path in (ROOT / "keepstep").glob("*/__init__.py"):
        docstring = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8")))
        names = re.findall(r"`([\w./]+(?:\.py|/))`", docstring.partition("Tests:")[0])
        assert "Start with" in docstring and names, path
        assert not [name for name in names if not (path.parent / name).exists()], path


def test_each_package_names_its_tests():
    problems = []
    for path in sorted((ROOT / "keepstep").rglob("__init__.py")):
        docstring = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
        names = re.findall(r"`(tests/[^`]+)`", docstring.partition("Tests:")[2])
        package = path.parent.relative_to(ROOT)
        if not names:
            problems.append(f"{package}: end the docstring with Tests: `tests/...`")
        problems += [f"{package}: {name} does not exist" for name in names if not (ROOT / name).exists()]
    assert not problems, "\n".join(problems)


def test_only_entry_points_import_integrations(graph):
    package = "keepstep.transparent.integrations"
    members = {package, *graph.find_descendants(package)}
    importers = {name for member in members for name in graph.find_modules_that_directly_import(member)}
    assert importers - members == {
        f"keepstep.transparent.{name}"
        for name in (
            "hooks",
            "startup.bootstrap",
            "startup.contained",
            "startup.drill_main",
            "startup.spare_server",
        )
    } | {"keepstep.model_aware.script_files"}


# Variables and hooks that their modules let any program set, and counters that a restore continues.
SETTINGS = (
    *(
        "sys.",
        "ctypes.",
        "tempfile.tempdir",
        "threading.excepthook",
        "subprocess._USE_VFORK",
        "os.environ.__class__",
    ),
    *("c10d._world.group_count", "_utils.signal_handling._SIGCHLD_handler_set"),
)


def patches_in(source):
    """Return the attributes of other people's modules and classes that `source` assigns, and its import hooks."""
    foreign, assigned = {"cls", "module"}, []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import() | ast.ImportFrom() if not getattr(node, "module", "").startswith("keepstep"):
                foreign |= {(alias.asname or alias.name).partition(".")[0] for alias in node.names}
            case ast.Attribute(ctx=ast.Store()):
                assigned.append(ast.unparse(node))
            case ast.Call(func=ast.Name("setattr"), args=[owner, *_]):
                assigned.append(f"{ast.unparse(owner)}.*")
    found = [name for name in assigned if name.partition(".")[0] in foreign and not name.startswith(SETTINGS)]
    return found + ["sys.meta_path"] * ("meta_path" in source)


@pytest.mark.slow
def test_all_patches_use_the_one_mechanism():
    assert patches_in("import torch\ntorch.save = print\nsetattr(torch.Tensor, 'add_', print)") == [
        "torch.save",
        "torch.Tensor.*",
    ]
    found = {
        str(path.relative_to(ROOT)): patches
        for package in ("launcher", "model_aware", "transparent", "worker")
        for path in (ROOT / "keepstep" / package).rglob("*.py")
        if (patches := patches_in(path.read_text(encoding="utf-8")))
    }
    assert not found, "use keepstep.patching"


NCCL_FUNCTION = re.compile(r"""[."']p?nccl[A-Z]\w+["'(]""")


@pytest.mark.slow
def test_nccl_is_called_only_through_pytorch():
    """A direct call would bypass the locks with which PyTorch's threads share a communicator."""
    assert NCCL_FUNCTION.search("library.ncclCommAbort(handle)")
    assert NCCL_FUNCTION.search('getattr(library, "ncclCommRevoke", None)')
    found = {
        str(path.relative_to(ROOT)): names
        for path in (ROOT / "keepstep").rglob("*.py")
        if (names := NCCL_FUNCTION.findall(path.read_text(encoding="utf-8")))
    }
    assert not found


NAMES_A_REASON = re.compile(r"(^|_)(why|reason)(_|$)")
DESCRIBES_A_REASON = re.compile(r"(Return (why|an? reason|the reason)|Why) ")
VAGUE_NAMES = {"doubt", "obstacle", "omission", "refusal"}


def may_be_empty_string(node):
    match node:
        case ast.Constant(""):
            return True
        case ast.IfExp(body=first, orelse=second):
            return may_be_empty_string(first) or may_be_empty_string(second)
        case ast.BoolOp(values=[*_, last]) | ast.Call(
            ast.Name("next") | ast.Attribute(attr="get"), [_, last]
        ):
            return may_be_empty_string(last)
    return False


def bad_reason_functions(source):
    """Yield the functions that return a reason, but are not named for that or use "" for no reason.

    A function that mainly acts, and also reports why it has failed, keeps its verb as its name.
    """
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) or function.returns is None:
            continue
        if ast.unparse(function.returns) not in ("str", "str | None"):
            continue
        docstring = ast.get_docstring(function) or ""
        is_named = NAMES_A_REASON.search(function.name)
        returns_reason = is_named or re.search(r'\b[Rr]eturns? ("" or )?why\b', docstring)
        results = [node.value for node in ast.walk(function) if isinstance(node, ast.Return)]
        uses_empty_string = any(map(may_be_empty_string, results)) or re.search(r'or ""|"" or', docstring)
        needs_name = DESCRIBES_A_REASON.match(docstring) or function.name.lstrip("_") in VAGUE_NAMES
        if (returns_reason and uses_empty_string) or (needs_name and not is_named):
            yield function.name


@pytest.mark.parametrize(
    ("source", "is_bad"),
    [
        ("def why_full(disk) -> str | None: return 'no space' if disk.full else None", False),
        ("def why_full(disk) -> str: return 'no space' if disk.full else ''", True),
        ("def skip_reason(reasons) -> str: return next(reasons, '')", True),
        ("def can_write(disk) -> str | None: 'Return why it is read-only.'", True),
        ("def write(disk) -> str: 'Write, and return why that failed.'; return disk.error or ''", True),
        ("def suffix(count) -> str: return '' if count == 1 else 's'", False),
    ],
)
def test_a_bad_reason_function_is_found(source, is_bad):
    assert bool(list(bad_reason_functions(source))) == is_bad


@pytest.mark.slow
def test_functions_that_return_a_reason_follow_one_convention():
    found = {
        f"{path.relative_to(ROOT / 'keepstep')}:{name}"
        for path in (ROOT / "keepstep").rglob("*.py")
        for name in bad_reason_functions(path.read_text(encoding="utf-8"))
    }
    assert not found, "name it why_... or ..._reason, and return None for no reason"


def test_no_pattern_repeats_a_group_possessively():
    """Early releases of Python 3.11, such as Debian 12's, match `(?:...)*+` wrongly. Write `(?>(?:...)*)`."""
    possessive_group = re.compile(r"(?<!\\)\)(?:[*+?]|\{+[\d,]+\}+)\+")
    sources = (ROOT / "keepstep").rglob("*.py")
    assert [path for path in sources if possessive_group.search(path.read_text(encoding="utf-8"))] == []
