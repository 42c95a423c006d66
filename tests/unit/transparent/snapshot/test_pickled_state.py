"""State that a pickle, a name or a process-local object would lose is restored, or reported by its variable."""

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, record, write_script

pytestmark = pytest.mark.slow

LIBRARY = """
import pickle, sqlite3

class ArgumentsOnly:
    def __getstate__(self): return self._arguments()
    def __setstate__(self, state): self.__init__(**state)
    def _arguments(self): return {"seed": self.seed}

class World(sqlite3.Connection):
    def __init__(self, seed=0):
        super().__init__(":memory:")
        self.seed = seed
        self.execute(f"pragma user_version = {seed}")
    def step(self):
        (position,) = self.execute("pragma user_version").fetchone()
        self.execute(f"pragma user_version = {position + 1}")
        return position

class Forgetful(ArgumentsOnly, World): pass

class Rebuilt(World):
    def __reduce__(self): return type(self), (self.seed,)

class Complete(World):
    def __reduce__(self): return Complete, (), self.serialize()
    def __setstate__(self, state): self.deserialize(state)

class WithSetter(World):
    def __reduce__(self): return WithSetter, (), {"data": self.serialize()}, None, None, load

def load(world, state): world.deserialize(state["data"])

class Wrapper:
    def __init__(self, seed):
        self.seed = seed
        self.world = World(seed)
    def __getstate__(self): return pickle.dumps(self.seed)
    def __setstate__(self, state): self.__init__(pickle.loads(state))

DEFAULT = Complete(1)
"""


def script(folder, setup, use):
    (folder / "site-packages").mkdir()
    (folder / "site-packages/library.py").write_text(LIBRARY)
    lines = [
        "import ctypes, enum, functools, json, sys",
        f"sys.path.append('{folder}/site-packages')",
        "import library",
        "def counter():",
        "    calls = []",
        "    return lambda _: calls.append(0) or len(calls)",
        setup,
        "seen = []",
        "for step in range(3):",
        f"    seen.append({use})",
        "    commit()",
        f"report([seen, {use}])",
    ]
    return write_script(folder, "\n".join(lines))


RESTORED = {
    "complete pickle": ("held = library.Complete(1)", "held.step()"),
    "state setter": ("held = library.WithSetter(1)", "held.step()"),
    "constant singleton": ("held = library.DEFAULT", "held is library.DEFAULT"),
    "exception": ("held = json.JSONDecodeError('bad', 'text', 1)", "str(held)"),
    "list in a large partial": (
        "log = []\ndef add(data, to): to.append(0)\nheld = functools.partial(add, bytes(100_000), log)",
        "held() or len(log)",
    ),
    "closure of a C callback": ("held = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int)(counter())", "held(0)"),
    "closure of a ufunc": ("import numpy\nheld = numpy.frompyfunc(counter(), 1, 1)", "held(0)"),
    "list in a member's tuple": (
        "class Split(enum.Enum): TRAIN = ('train', [])",
        "Split.TRAIN.value[1].append(0) or len(Split.TRAIN.value[1])",
    ),
    "instance as a member's value": (
        "import random\nclass Split(enum.Enum): TRAIN = random.Random(1)",
        "Split.TRAIN.value.random()",
    ),
    "copies of a pybind11 member": (
        "from torch.nn.attention import SDPBackend\nheld = [SDPBackend(0), SDPBackend(0), SDPBackend.MATH]",
        "[held[0] is held[1], held[2] is SDPBackend.MATH, int(held[0])]",
    ),
}
REPORTED = {
    "state of arguments": ("held = library.Forgetful(1)", "held.step()", "without its native state"),
    "call of the constructor": ("held = library.Rebuilt(1)", "held.step()", "without its native state"),
    "arguments as bytes": ("held = library.Wrapper(1)", "held.world.step()", "cannot be read"),
    "list in a large pickle": (
        "class Large(library.Complete): pass\nheld = Large()\nheld.log = log = []\n"
        "held.execute('create table padding as select zeroblob(100000)')",
        "log.append(held.step())",
        "restored as copies",
    ),
    "changing singleton": ("held = library.DEFAULT", "held.step()", "library.DEFAULT"),
    "part of a pybind11 object": (
        "from torch.distributed import AllreduceOptions\nheld = AllreduceOptions().reduceOp",
        "str(held.op)",
        "part of another native object",
    ),
}


@pytest.mark.parametrize(("setup", "use"), RESTORED.values(), ids=RESTORED)
def test_state_is_restored(tmp_path, setup, use):
    assert_restorable(script(tmp_path, setup, use), tmp_path)


@pytest.mark.parametrize(("setup", "use", "reason"), REPORTED.values(), ids=REPORTED)
def test_lost_state_is_reported_by_its_variable(tmp_path, setup, use, reason):
    problems = record(script(tmp_path, setup, use), tmp_path)["problems"]
    assert any(problem.startswith("held") and reason in problem for problem in problems), problems
