"""Instances of the types of the usual standard modules, of NumPy and of torch, each in a state that is not its first.

Each case is the source of an expression and of a function that uses its value `x`. Without the function, the value
is compared by `observe`. Import `STANDARD` without NumPy or torch: the other interpreters have neither.
"""

import abc, argparse, array, ast, base64, bisect, bz2, codecs, collections, configparser, contextlib, contextvars  # noqa
import concurrent.futures  # noqa
import copy, csv, ctypes, dataclasses, datetime, decimal, difflib, enum, fractions, functools, gzip, hashlib, heapq  # noqa
import inspect, io, ipaddress, itertools, json, logging, lzma, math, mmap, multiprocessing, numbers, operator, os  # noqa
import pathlib, pickle, queue, random, re, sched, select, shlex, socket, sqlite3, statistics, string, struct, sys  # noqa
import tarfile, tempfile, textwrap, threading, time, types, typing, unicodedata, urllib.parse, uuid, warnings  # noqa
import weakref, zipfile, zlib  # noqa

KEPT = []  # the targets of weak references


class Plain:
    def __init__(self, value=0):
        self.value = value

    def method(self):
        return self.value

    def __repr__(self):
        return f"Plain({self.value})"


@dataclasses.dataclass(slots=True)
class Slotted:
    value: list


Pair = collections.namedtuple("Pair", "first second")


class Color(enum.Flag):
    RED = 1
    BLUE = 2


def did(obj, *actions):
    """Return `obj` after calling each action on it."""
    for action in actions:
        action(obj)
    return obj


def used(iterable, count=1):
    iterator = iter(iterable)
    for _ in range(count):
        next(iterator)
    return iterator


def kept(obj):
    KEPT.append(obj)
    return obj


def tagged(base, *arguments, slots=False, **options):
    """Return an instance of a subclass that the script has defined, with an attribute of its own."""
    obj = SUBCLASSES[base, slots](*arguments, **options)
    obj.set_tag(["tag"])
    return obj


def _subclass(base, slots):
    def set_tag(self, value):
        self.tag = value

    name = f"{base.__name__}_{slots}"
    body = {"set_tag": set_tag, "__module__": __name__} | ({"__slots__": ("tag",)} if slots else {})
    globals()[name] = type(base)(name, (base,), body)
    return globals()[name]


SUBCLASSES = {
    (base, slots): _subclass(base, slots)
    for base in (
        *(itertools.count, itertools.cycle, enumerate, zip, bytearray, array.array, io.StringIO, io.FileIO),
        *(
            random.Random,
            threading.Thread,
            threading.local,
            threading.Condition,
            logging.Handler,
            logging.Logger,
        ),
        *(weakref.ref, weakref.WeakSet, datetime.date, decimal.Decimal, pathlib.PosixPath, functools.partial),
        *(ValueError, collections.deque),
    )
    for slots in (False, True)
}


def path(name, data=b"one\ntwo\nthree\n" * 1000):
    if not os.path.exists(name):
        pathlib.Path(name).write_bytes(data)
    return name


def mapped(name="text"):
    with open(path(name), "rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


def archive(module):
    name = f"archive.{module.__name__}"
    if not os.path.exists(name):
        with zipfile.ZipFile(name, "w") if module is zipfile else tarfile.open(name, "w") as file:
            (file.write if module is zipfile else file.add)(path("text"))
    return name


def raised(error, cause=None):
    try:
        raise error from cause
    except BaseException as caught:
        return caught


def counter():
    total = 0
    while True:
        total += 1
        yield total


async def coroutine():
    return 1


def observe(x):
    """Return what can be seen of a value without knowing its type."""
    seen = [type(x).__qualname__, getattr(x, "tag", None)]
    if hasattr(type(x), "__next__"):
        return [*seen[1:], repr(list(itertools.islice(x, 7)))]
    return [*seen, re.sub(r"0x[0-9a-f]+", "", repr(x))]


STANDARD = """
    bytearray(b"abc")
    bytearray(100_000)
    range(1, 9, 2)
    slice(1, [2])
    1j
    10 ** 100
    NotImplemented
    object()
    frozenset(set(range(0, 800, 8)) - set(range(0, 760, 8)))
    did(set(range(99)), lambda x: [x.discard(i) for i in range(95)])
    frozenset({f"task {i}" for i in range(20)})
    {"a": 1}.keys()
    {"a": 1}.values()
    {"a": [1]}.items()
    collections.OrderedDict(a=1).items()
    types.MappingProxyType({"a": [1]})
    types.SimpleNamespace(a=[1])
    used([1, 2, 3])
    used([1], 1)
    did(iter([]), list)
    used((1, 2, 3))
    used("abc")
    used("äbc")
    used(b"abc")
    used(bytearray(b"abc"))
    used(range(9))
    used(range(10 ** 30))
    used({1, 2, 3})
    used({"a": 1, "b": 2, "c": 3})
    used({"a": 1, "b": 2, "c": 3}.values())
    used({"a": 1, "b": 2, "c": 3}.items(), 3)
    did(iter({"a": 1}), list)
    used(reversed({"a": 1, "b": 2, "c": 3}))
    used(reversed({"a": 1, "b": 2, "c": 3}.values()))
    used(reversed({"a": 1, "b": 2, "c": 3}.items()))
    used(dict.fromkeys(range(3000), 1).items(), 2000)
    (d := {"a": 1, "b": 2}, used(d.items())) => (x[0].update(b=5), list(x[1]))
    (d := collections.OrderedDict(a=1, b=2), used(d.values())) => (x[0].update(b=5), list(x[1]))
    used(collections.OrderedDict(a=1, b=2, c=3))
    used(reversed(collections.OrderedDict(a=1, b=2, c=3).items()))
    used(collections.deque([(1, 2), (3, 4), 5.5]))
    used(reversed(collections.deque([(1, 2), (3, 4), 5.5])))
    used(array.array("i", [1, 2, 3]))
    used(reversed([1, 2, 3]))
    used(reversed((1, 2, 3)))
    used(enumerate("abc", 5))
    used(enumerate({"a": [1], "b": [2], "c": [3]}.items()))
    used(zip("abc", [[1], [2], [3]], strict=True))
    used(map(abs, [1, -2, -3]))
    used(filter(None, [1, 0, 3]))
    used(iter([3, 2, 1, 0].pop, 3))
    used(counter(), 3)
    used(i * i for i in range(9))
    property(Plain.method, doc="text") => (x.fget(Plain(3)), x.__doc__)
    staticmethod(abs)
    classmethod(Plain.method)
    functools.cached_property(Plain.method)
    Plain(3).method => x()
    Plain.method
    Slotted([1])
    Slotted.value
    Pair(1, [2])
    Pair.first => x.__get__(Pair(1, 2))
    Color.RED | Color.BLUE
    Color
    re.IGNORECASE
    len
    math.sqrt
    str.lower
    int.__add__
    dict.fromkeys
    vars(dict)["fromkeys"]
    str.maketrans
    datetime.datetime.now
    int.real
    [1].__len__ => x()
    super(Plain, Plain(1))
    compile("1 + 1", "text", "eval") => eval(x)
    types.CellType([1]) => x.cell_contents
    list[int]
    int | None
    typing.Optional[int]
    typing.Annotated[int, "text"]
    typing.Any
    raised(KeyError("a"), ValueError([1])) => (x, x.__cause__, x.__suppress_context__)
    OSError(2, "missing", "name") => (x, x.filename)
    StopIteration([1]) => x.value
    SystemExit(3) => x.code
    AttributeError("text", name="a", obj=Plain(1)) => (x.name, x.obj)
    ImportError("text", name="a") => x.name
    UnicodeDecodeError("utf-8", b"a", 0, 1, "text")
    ExceptionGroup("text", [ValueError(1)]) => x.exceptions
    json.JSONDecodeError("text", "{", 0) => (x, x.pos)
    argparse.Namespace(a=[1])
    did(argparse.ArgumentParser(add_help=False), lambda x: x.add_argument("--a", type=int)) => x.parse_args(["--a", "1"])
    array.array("d", [1.5])
    ast.parse("a + 1") => ast.dump(x)
    codecs.lookup("utf-8") => x.decode(b"a")
    did(codecs.getincrementaldecoder("utf-8")(), lambda x: x.decode(b"\\xc3")) => x.decode(b"\\xa4")
    collections.deque([1], 3)
    collections.Counter("aab")
    collections.ChainMap({"a": 1}, {})
    collections.defaultdict(list, a=[1])
    collections.UserDict(a=1)
    did(configparser.ConfigParser(), lambda x: x.read_string("[a]\\nb=1")) => x["a"].getint("b")
    did(contextlib.ExitStack(), lambda x: x.callback(abs, 1)) => x.close()
    contextlib.nullcontext([1]) => x.__enter__()
    contextvars.ContextVar("name", default={"a": 1}) => x.get()
    contextvars.ContextVar("name", default=1.5) => x.get()
    did(contextvars.ContextVar("name"), lambda x: x.set([1])) => x.get()
    used(csv.reader(["a,b", "c,d"])) => (list(x), x.line_num)
    used(csv.DictReader(["a,b", "c,d", "e,f"]))
    (f := io.StringIO(), csv.writer(f, delimiter=";")) => (x[1].writerow("ab"), x[0].getvalue())
    ctypes.c_int(3)
    multiprocessing.RawValue("i", 3)
    datetime.datetime(2020, 1, 2, tzinfo=datetime.timezone.utc)
    datetime.timedelta(3)
    datetime.time(1, 2)
    decimal.Decimal("1.10")
    decimal.Context(prec=3)
    difflib.SequenceMatcher(None, "ab", "ac") => x.ratio()
    fractions.Fraction(1, 3)
    functools.partial(max, [1], default=2)
    functools.partialmethod(Plain.method)
    did(functools.lru_cache(2)(lambda key: [key]), lambda x: x(1).append(2), lambda x: setattr(x, "tag", 1)) => (x(1), x.tag)
    did(functools.cache(lambda key: [key]), lambda x: x(1).append(2)) => x(1)
    functools.singledispatch(Plain.method) => x(Plain(2))
    inspect.signature(Plain)
    did(io.StringIO("one\\ntwo\\n"), next)
    did(io.BytesIO(b"one\\ntwo\\n"), next)
    used(open(path("text")))
    used(open(path("text"), encoding="gbk"))
    used(open(path("text"), "rb"))
    used(open(path("text"), "rb", buffering=0))
    did(open(path("text")), lambda x: setattr(x, "tag", [1]), next)
    did(open(path("text")), lambda x: x.close()) => x.closed
    did(open(path("text"), "rb"), lambda x: x.close()) => x.closed
    open(os.devnull, "w") => x.write("a")
    sys.stderr => x is sys.stderr
    used(gzip.open(path("gz", gzip.compress(b"a\\nb\\nc\\n")), "rt"))
    used(bz2.open(path("bz", bz2.compress(b"a\\nb\\nc\\n"))))
    used(lzma.open(path("xz", lzma.compress(b"a\\nb\\nc\\n"))))
    zipfile.ZipFile(archive(zipfile)) => x.read("text")[:9]
    tarfile.open(archive(tarfile)) => x.extractfile("text").read(9)
    ipaddress.ip_address("127.0.0.1")
    used(itertools.count(1.5, 2))
    used(itertools.cycle([[1], [2]]), 1)
    used(itertools.cycle([[1], [2]]), 4)
    used(itertools.repeat([1], 3))
    used(itertools.accumulate([1, 2, 3, 4]), 2)
    used(itertools.accumulate([[1], [2], [3]], initial=[0]), 0)
    used(itertools.chain([1, 2], [3]))
    used(itertools.chain.from_iterable([[1, 2], [3]]))
    used(itertools.compress("abc", [1, 0, 1]))
    used(itertools.dropwhile(bool, [1, 0, 1, 2]))
    used(itertools.takewhile(bool, [1, 2, 0, 1]))
    used(itertools.filterfalse(None, [0, 1, 0]))
    used(itertools.groupby("aabbc")) => [(key, list(group)) for key, group in x]
    used(next(itertools.groupby("aaab"))[1])
    used(itertools.islice(counter(), 1, 9, 2))
    [exhausted := itertools.islice(counter(), 2), list(exhausted)][0]
    used(itertools.starmap(pow, [(1, 2), (3, 4)]))
    used(itertools.pairwise([[1], [2], [3], [4]]))
    used(getattr(itertools, "batched", zip)([[1], [2], [3]], *([2] if sys.version_info >= (3, 12) else [])))
    used(itertools.zip_longest("abc", [1], fillvalue=[0]))
    used(itertools.zip_longest("abcd", [1], fillvalue=[0]), 2)
    used(itertools.zip_longest([1], "abcd"), 2)
    used(itertools.count(1 << 70))
    used(itertools.permutations("abcd", 2), 5)
    used(itertools.combinations_with_replacement("ab", 4), 2)
    used(itertools.product("ab", repeat=3), 0)
    did(itertools.tee(iter(range(200))), lambda x: used(x[0], 120)) => [list(part) for part in x]
    used(itertools.product("ab", [[1], [2]]))
    used(itertools.permutations("abc"))
    used(itertools.combinations("abc", 2))
    used(itertools.combinations_with_replacement("abc", 2))
    did(itertools.tee(counter()), lambda x: used(x[0], 3)) => [next(part) for part in x]
    json.JSONEncoder(indent=1) => x.encode([1])
    did(logging.getLogger("name"), lambda x: setattr(x, "tag", [1]))
    logging.Formatter("%(message)s") => x.format(logging.makeLogRecord({"msg": "a"}))
    did(mapped(), lambda x: x.readline()) => x.readline()
    did(mapped(), lambda x: x.close()) => x.closed
    memoryview(mapped())[4:8] => bytes(x)
    memoryview(b"abcd")[1:] => bytes(x)
    (b := bytearray(8), memoryview(b).cast("i")) => (x[1].__setitem__(1, 7), x[0])
    operator.itemgetter(1, "a")
    operator.attrgetter("a.b")
    operator.methodcaller("a", [1], b=2)
    os.stat(path("text")) => (x.st_mtime, x.st_mtime_ns, x.st_size)
    [time.gmtime(0)] * 2000 => x[7].tm_zone
    time.gmtime(0) => (x, x.tm_zone)
    os.terminal_size((1, 2))
    os.environ => x is os.environ
    sys.version_info
    sys.flags
    pathlib.Path("a/b")
    did(queue.Queue(), lambda x: x.put([1])) => x.get_nowait()
    did(queue.PriorityQueue(), lambda x: x.put(1)) => x.get_nowait()
    did(random.Random(1), lambda x: x.gauss(0, 1)) => (x.gauss(0, 1), x.random())
    random.SystemRandom() => x.random() < 1
    re.compile("a+", re.I)
    re.compile("(?P<a>a)(b)?").search("xxab", 1) => (x.span(), x.groups(), x.groupdict(), x.pos)
    sched.scheduler() => x.empty()
    used(shlex.shlex("a b c"))
    statistics.NormalDist(1, 2)
    string.Template("$a") => x.substitute(a=1)
    struct.Struct("<i") => x.pack(1)
    textwrap.TextWrapper(3) => x.wrap("ab cd")
    threading.Lock() => x.locked()
    threading.RLock() => x.acquire()
    did(threading.Event(), lambda x: x.set()) => x.is_set()
    threading.Semaphore(2) => x.acquire()
    threading.Condition() => x.acquire()
    did(threading.local(), lambda x: setattr(x, "tag", [1]))
    urllib.parse.urlparse("file:///a?b")
    uuid.UUID(int=5)
    warnings.catch_warnings() => type(x)
    weakref.ref(kept(Plain(1)), Plain(2).method) => (x(), x.__callback__)
    weakref.ref(Plain(1)) => x()
    weakref.proxy(kept(Plain(1)), Plain(2).method) => x.value
    weakref.WeakMethod(kept(Plain(1)).method) => x()()
    weakref.WeakSet([kept(Plain(1))]) => list(x)
    weakref.WeakKeyDictionary({kept(Plain(1)): [2]}) => list(x.items())
    weakref.WeakValueDictionary(a=kept(Plain(1))) => list(x.items())
"""
STANDARD += "".join(
    f"""
    used(tagged(itertools.count, 3, slots={slots}))
    used(tagged(itertools.cycle, "ab", slots={slots}))
    used(tagged(enumerate, "ab", slots={slots}))
    used(tagged(zip, "ab", slots={slots}))
    tagged(bytearray, 2, slots={slots})
    tagged(array.array, "i", [1], slots={slots})
    tagged(io.StringIO, "a", slots={slots})
    used(tagged(io.FileIO, path("text"), slots={slots}))
    tagged(random.Random, 1, slots={slots}) => (x.tag, x.random())
    tagged(threading.local, slots={slots})
    tagged(threading.Condition, slots={slots}) => x.tag
    tagged(weakref.ref, kept(Plain(1)), slots={slots}) => (x(), x.tag)
    tagged(weakref.WeakSet, slots={slots})
    tagged(datetime.date, 2020, 1, 2, slots={slots})
    tagged(decimal.Decimal, 1, slots={slots})
    tagged(pathlib.PosixPath, "a", slots={slots})
    tagged(functools.partial, abs, slots={slots})
    tagged(ValueError, 1, slots={slots})
    tagged(collections.deque, [1], slots={slots})
"""
    for slots in (False, True)
)

#: Nothing can read the state of these, or build them. Each is reported as a problem, or needs the process's own.
UNCOPYABLE = """
    hashlib.sha256()
    hashlib.blake2b()
    zlib.compressobj()
    zlib.decompressobj()
    bz2.BZ2Compressor()
    lzma.LZMADecompressor()
    sqlite3.connect(":memory:")
    socket.socketpair()[0]
    select.poll()
    os.scandir()
    next(os.scandir())
    mmap.mmap(-1, 8)
    memoryview(b"abcd")[::2]
    re.finditer("a", "aa")
    struct.iter_unpack("b", b"ab")
    string.Formatter().parse("a{b}")
    iter(memoryview(b"ab"))
    pickle.Pickler(io.BytesIO())
    did(coroutine(), lambda x: x.close())
    sys._getframe()
    raised(KeyError()).__traceback__
    contextvars.copy_context()
    contextvars.ContextVar("name").set(1)
    ctypes.pointer(ctypes.c_int())
    ctypes.byref(ctypes.c_int())
    queue.SimpleQueue()
    tempfile.TemporaryFile()
    types.ModuleType("made")
    typing.TypeVar("T")
    (ctypes.c_int * 2)(1, 2)
    functools.cmp_to_key(operator.sub)
    json.JSONDecoder()
    threading.Thread()
    logging.StreamHandler()
"""

NUMPY = """
    np.arange(6.0).reshape(2, 3)
    np.arange(6).reshape(2, 3).T[::-1]
    np.arange(2000.0)
    np.zeros(())
    np.zeros((0, 3))
    np.array(["a", "bc"])
    np.array(["a", "long text " * 9], np.dtypes.StringDType())
    np.array([[1], None], object)
    np.array(["2020-01-02"], "datetime64[D]")
    np.array([(1, 2.5)], [("a", "i4"), ("b", "f8")])
    np.array([(1, [2])], [("a", "i4"), ("b", "O")])
    np.array([(1, 2.5)], [("a", "i4"), ("b", "f8")]).view(np.recarray)
    (a := np.array([(1, 2.5)], [("a", "i4"), ("b", "f8")]), a["b"]) => (x[1].fill(7), x[0])
    np.array([1, 2], ">i2")
    np.array([1, 2], np.longlong)
    np.broadcast_to(np.arange(3), (2, 3))
    np.lib.stride_tricks.sliding_window_view(np.arange(5), 2)
    (a := np.arange(9), np.lib.stride_tricks.sliding_window_view(a[1:], 2)[::2]) => (x[0].fill(7), x[1])
    np.ndarray((2,), np.uint8, b"abcd", strides=(2,))
    np.frombuffer(b"abcd", np.uint8)
    np.frombuffer(mapped(), np.uint8, 5, 4)
    np.ma.masked_array([1, 2], [0, 1])
    np.ma.masked
    np.matrix([[1, 2]])
    np.char.array(["a"])
    np.memmap(path("text"), np.uint8, "r")[3:9]
    np.memmap(path("text"), np.uint8, "c", shape=(5,))
    np.load(path("npz", did(io.BytesIO(), lambda f: np.savez(f, a=[1])).getvalue())) => x["a"]
    used(np.arange(4))
    used(np.ndindex(2, 2))
    [cls(1) for cls in np.sctypeDict.values() if issubclass(cls, (np.number, np.bool_))]
    [np.str_("a"), np.bytes_(b"a")]
    np.datetime64("2020-01-02")
    np.array([(1, 2.5)], [("a", "i4"), ("b", "f8")])[0]
    np.dtype([("a", "i4", (2,))])
    np.dtype("f4")
    np.float32
    np.finfo(np.float32)
    np.iinfo(np.int8)
    np.add
    np.mean
    np.random.rand => x() < 1
    np.vectorize(abs) => x([-1])
    np.poly1d([1, 2])
    np.polynomial.Polynomial([1, 2])
    np.s_
    np.r_
    np.errstate(all="ignore") => type(x)
    np.random.SeedSequence(1) => x.spawn(1)[0].generate_state(1)
    did(np.random.RandomState(1), lambda x: x.randn()) => x.randn()
    did(np.random.default_rng(1), lambda x: x.spawn(1), lambda x: x.random()) => (x.random(), x.spawn(1)[0].random())
    did(np.random.Generator(np.random.Philox(1)), lambda x: x.integers(9, dtype="u4")) => x.integers(99, dtype="u4")
    did(np.random.MT19937(1), lambda x: x.random_raw()) => x.random_raw()
    did(np.random.SFC64(1), lambda x: x.random_raw()) => x.random_raw()
    did(np.random.PCG64DXSM(1), lambda x: x.random_raw()) => x.random_raw()
    torch.arange(3.0)
    torch.tensor(1.5).numpy()
    (t := torch.zeros(2, 4), t[:, 1::2].numpy(), t.numpy()[::-1]) => (x[0].add_(1), x[1:])
    did(torch.ones(2).to_sparse(), lambda x: setattr(x, "tag", [1]))
    did(torch.nn.Parameter(torch.ones(2)), lambda x: setattr(x, "tag", [1]))
    did(torch.ones(2, requires_grad=True), lambda x: x.register_hook(lambda g: g * 3)) => (x.sum().backward(), x.grad)
    did(torch.ones(2, requires_grad=True), lambda x: x.register_post_accumulate_grad_hook(lambda p: p.grad.mul_(3).sum() and None)) => (x.sum().backward(), x.grad)
    did(torch.autograd.graph.get_gradient_edge(torch.ones(2, requires_grad=True)), lambda x: x.node.register_prehook(lambda g: (g[0] * 3,))) => (x.node.variable.sum().backward(), x.node.variable.grad)
    did(torch.ones(2, requires_grad=True) * 2, lambda x: x.retain_grad(), lambda x: x.sum().backward()) => x.grad
    torch.ones(2).untyped_storage() => x.tolist()
    torch.ones(2).max(0)
    did(torch.futures.Future(), lambda x: x.set_result([torch.ones(2)])) => x.wait()
    did(torch.futures.Future(), lambda x: x.set_result(1)).then(lambda x: [x.value()]) => x.wait()
    did(did(concurrent.futures.Future(), lambda x: x.add_done_callback(id)), lambda x: x.set_result([1])) => x.result()
    torch.Size([1, 2])
    torch.device("cpu")
    torch.float16
    torch.strided
    torch.channels_last
    torch.per_tensor_affine
    torch.finfo(torch.float16)
    torch.iinfo(torch.int8)
    did(torch.Generator().manual_seed(1), lambda x: torch.rand(1, generator=x)) => torch.rand(1, generator=x)
    torch.add
    torch.Tensor.add
    torch.nn.functional.gelu
    torch.linalg.norm
    torch.distributed.ReduceOp.SUM
    torch.nn.attention.SDPBackend.MATH
    torch.distributions.Normal(0.0, 1.0)
    torch.no_grad() => type(x)
    torch.autocast("cpu") => x.fast_dtype
    torch.quasirandom.SobolEngine(2) => x.draw(2)
    did(torch.nn.LSTM(1, 1), lambda x: x.register_load_state_dict_pre_hook(Plain.method)) => x(torch.ones(1, 1))[0].shape
    used(torch.arange(3))
    used(torch.nn.Linear(1, 1).named_parameters()) => [name for name, _ in x]
    used(torch.utils.data.DataLoader(range(6), 2))
"""

NUMPY_UNCOPYABLE = """
    np.nditer(np.arange(3))
    np.broadcast(np.arange(3), 1)
    np.arange(3).flags
    np.arange(3).flat
    np.ndenumerate(np.arange(3))
    torch.jit._script.script(torch.nn.ReLU())._c
    torch.jit._trace.trace(lambda x: x + 1, torch.ones(1))
    __import__("tokenizers").Tokenizer(__import__("tokenizers").models.BPE())
    np.frompyfunc(abs, 1, 1)
    np.busdaycalendar()
    torch.nested.nested_tensor([torch.ones(1), torch.ones(2)])
    torch.ones(2, requires_grad=True).exp().grad_fn
    torch.futures.Future()
"""

#: These kinds stand for the whole of an object: by its name, by its pickle, or as the replacement's own.
WHOLE_KINDS = (
    "class",
    "code",
    "large",
    "local",
    "marker",
    "named",
    "plain",
    "pool",
    "scope",
    "single",
    "value",
    "variables",
)
