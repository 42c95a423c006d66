"""Approximate data flow of one loop iteration, from the source of the loop and the user functions it calls.

Values are identified by keys: `name` for a variable, `.name` for an attribute or a string-keyed item of
any object, and `name[]` for the other items of a container. Aliases are not tracked.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from types import CodeType, FrameType

# Calls are classified by name. Any call not listed is assumed to affect training.
CLOCKS = re.compile(r"(time|monotonic|perf_counter|process_time)(_ns)?|(utc)?now|default_timer|elapsed_time")
LOGGING = re.compile(
    r"_?(\w*print\w*|log|log_(?!prob|softmax)\w+|info|debug|warning|report|write\w*|flush|add_scalars?"
    r"|set_(postfix|description)\w*)"
)
PURE = re.compile(
    r"float|int|str|len|sum|min|max|abs|round|mean|exp|item|detach|cpu|tolist|format|dumps|get|numel|parameters"
)
ACCUMULATING = re.compile(r"append|extend|update|add")
OVERWRITING = re.compile(
    r"(manual_)?seed|set_?state|load_state_dict|seek|clear|fill|(copy|zero|fill|normal|uniform|random)_"
)
OVERWRITING_FIRST_ARGUMENT = re.compile(r"(all_gather|reduce_scatter|all_to_all)\w*|broadcast\w*|i?recv")
FIRST_MICRO_BATCH = re.compile(r"\w+\.micro == 0|not \w+\.micro")
MAX_VISITS = 4  # of one function, under different conditions
CLOCK, TRAINING = "<clock>", "<training>"


class Sources:
    """Parses each source file once."""

    def __init__(self) -> None:
        self._nodes: dict[str, list[ast.AST]] = {}

    def _of(self, code: CodeType) -> list[ast.AST]:
        path = code.co_filename
        if path not in self._nodes:
            nodes = ast.walk(ast.parse("".join(linecache.getlines(path))))
            kinds = (ast.For, ast.While, ast.FunctionDef, ast.Lambda)
            self._nodes[path] = [node for node in nodes if isinstance(node, kinds)]
        return self._nodes[path]

    def loop(self, frame: FrameType) -> ast.For | ast.While | None:
        """Return the innermost loop that the frame is executing."""
        for node in reversed(self._of(frame.f_code)):
            if isinstance(node, ast.For | ast.While) and node.lineno <= frame.f_lineno <= (
                node.end_lineno or 0
            ):
                # A generator without a `with step` block only wraps the steps, as tqdm does.
                has_block = any(isinstance(child, ast.With) for child in ast.walk(node))
                return node if has_block or not frame.f_code.co_flags & inspect.CO_GENERATOR else None
        return None

    def body(self, code: CodeType) -> list[ast.stmt]:
        """Return a function's statements, or none if it has no source."""
        for node in self._of(code):
            if isinstance(node, ast.Lambda) and (code.co_name, code.co_firstlineno) == (
                "<lambda>",
                node.lineno,
            ):
                return [ast.Return(node.body)]
            if isinstance(node, ast.FunctionDef):
                first = node.decorator_list[0] if node.decorator_list else node
                if first.lineno == code.co_firstlineno:
                    return node.body
        return []


class Dataflow:
    """Visits a loop body in execution order, entering each of `functions` where it is used.

    Attributes:
        live: Keys that may be read before the iteration assigns them.
        assigned: Keys that the iteration assigns.
        logged: Keys assigned inside a logging function.
        reset: Keys whose `reset()` is called unconditionally.
        zipped: Targets of `enumerate` or `zip` in the loop's header.
        timers: Keys computed from a clock.
        possible_timers: Keys that a clock may influence.
    """

    def __init__(
        self,
        loop: ast.For | ast.While,
        functions: Mapping[str, Iterable[CodeType]],
        sources: Sources,
        clocks: set[str],
    ) -> None:
        self.live: set[str] = set()
        self.assigned: set[str] = set()
        self.logged: set[str] = set()
        self.reset: set[str] = set()
        self.zipped: set[str] = set()
        self._functions, self._sources = functions, sources
        self._clocks = clocks  # variables that hold a clock function
        self._entered: dict[CodeType, list[frozenset[str]]] = defaultdict(list)
        self._stack: list[CodeType] = []
        self._conditions: frozenset[str] = frozenset()  # of the enclosing `if` statements
        self._controls: set[str] = set()  # keys that those conditions read
        self._definitions: dict[str, set[frozenset[str]]] = defaultdict(set)
        self._data: dict[str, set[str]] = defaultdict(set)  # key -> keys computed from it
        self._influence: dict[str, set[str]] = defaultdict(set)  # the same, plus control dependencies
        if isinstance(loop, ast.While):
            self._flow(self._visit(loop.test), TRAINING)
        else:
            self._assign(loop.target, set())
            if re.search(r"\b(enumerate|zip)\(", ast.unparse(loop.iter)):
                self.zipped = set(self.assigned)
                self._definitions.clear()
        self._visit(*loop.body)
        self.timers = _reachable(self._data, CLOCK)
        self.possible_timers = _reachable(self._influence, CLOCK)

    def affects_training(self, key: str) -> bool:
        """Return whether the value is used for anything but logging."""
        return TRAINING in _reachable(self._influence, key)

    def varies(self, key: str) -> bool:
        """Return whether the value is computed from something else that the iteration assigns."""
        return any(key in self._data.get(source, ()) for source in self.assigned)

    def accumulates(self, key: str) -> bool:
        """Return whether the value is computed from its own earlier value."""
        return any(key in _reachable(self._data, result) for result in self._data.get(key, ()))

    def _is_pure(self, key: str, callers: tuple[str, ...] = ()) -> bool:
        """Return whether a call only computes its result, judging a user function by its source."""
        if PURE.fullmatch(key.lstrip(".")):
            return True
        bodies = [self._sources.body(code) for code in self._functions.get(key, ())]
        if key in callers or not bodies or not all(one and isinstance(one[-1], ast.Return) for one in bodies):
            return False
        nodes = [node for body in bodies for statement in body for node in ast.walk(statement)]
        local = {ast.unparse(node.targets[0]) for node in nodes if isinstance(node, ast.Assign)}
        for node in nodes:
            match node:
                case ast.Call(function, _, keywords):
                    has_output = any(keyword.arg == "out" for keyword in keywords)
                    if has_output or not self._is_pure(self._key(function), (*callers, key)):
                        return False
                case ast.AugAssign(target) if ast.unparse(target) not in local:
                    return False
                case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                    return False
                case ast.Global() | ast.Nonlocal():
                    return False
        return True

    def _key(self, node: ast.AST) -> str:
        match node:
            case ast.Name(name):
                code = self._stack[-1] if self._stack else None
                return f"{id(code)}:{name}" if code and name in code.co_varnames + code.co_cellvars else name
            case ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
                return f".{name}"
            case ast.Subscript(base, ast.Constant() | ast.Slice(None, None)):
                return self._key(base)
            case ast.Subscript(base):
                return f"{self._key(base)}[]"
        return ""

    def _flow(self, inputs: set[str], key: str) -> None:
        for source in inputs:
            self._data[source].add(key)
        for source in inputs | self._controls:
            self._influence[source].add(key)

    def _defined(self, key: str) -> bool:
        return any(conditions <= self._conditions for conditions in self._definitions[key])

    def _read(self, node: ast.expr) -> set[str]:
        key = self._key(node)
        if not key:
            return (
                self._visit(node.value, node.slice) if isinstance(node, ast.Subscript) else self._visit(node)
            )
        if not self._defined(key):
            self.live.add(key)
        if isinstance(node, ast.Subscript):
            return {key} | self._read(node.value) | self._visit(node.slice)
        if isinstance(node, ast.Attribute):
            for owner in self._read(node.value):
                self._influence[owner].add(key)
        return {key}

    def _assign(self, target: ast.expr, inputs: set[str]) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            for item in target.elts:
                self._assign(item.value if isinstance(item, ast.Starred) else item, inputs)
        elif key := self._key(target):
            self.assigned.add(key)
            self._definitions[key].add(self._conditions)
            self._flow(inputs, key)
            if any(LOGGING.fullmatch(code.co_name) for code in self._stack):
                self.logged.add(key)
            if isinstance(target, ast.Attribute | ast.Subscript):
                self._read(target.value)
                if isinstance(target, ast.Subscript):
                    self._flow(self._visit(target.slice), key)
                if ast.unparse(target.value) != "self":  # a library may read it, like group["lr"]
                    self._flow(inputs - {key, self._key(target.value)}, TRAINING)

    def _enter(self, key: str) -> set[str]:
        """Visit the functions known under `key`, and return the keys of their results."""
        codes = self._functions.get(key, ())
        for code in codes:
            visits = self._entered[code]
            if len(visits) < MAX_VISITS and not any(earlier <= self._conditions for earlier in visits):
                visits.append(self._conditions)
                self._stack.append(code)
                self._visit(*self._sources.body(code))
                self._stack.pop()
        return {f"{id(code)}:return" for code in codes}

    def _call(self, node: ast.Call) -> set[str]:
        key = self._key(node.func)
        name = key.lstrip(".")
        receiver = node.func.value if isinstance(node.func, ast.Attribute) else None
        outputs = [keyword.value for keyword in node.keywords if keyword.arg == "out"]
        if OVERWRITING_FIRST_ARGUMENT.fullmatch(name):
            outputs += node.args[:1]
        if receiver and OVERWRITING.fullmatch(name):
            outputs.append(receiver)
        if receiver and name == "reset" and not self._conditions:
            self.reset.add(self._key(receiver))
        arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
        for code in self._functions.get(key, ()):  # a function may reseed a generator passed to it
            parameters = (one for one in code.co_varnames if one != "self")
            passed = dict(zip(parameters, node.args, strict=False))
            passed |= {keyword.arg or "": keyword.value for keyword in node.keywords}
            if {"seed", "manual_seed"} & set(code.co_names):
                body = "\n".join(map(ast.unparse, self._sources.body(code)))
                outputs += [
                    passed[one] for one in re.findall(r"(\w+)\.(?:manual_)?seed\(", body) if one in passed
                ]
        inputs = {key for argument in arguments if argument not in outputs for key in self._read(argument)}
        for output in outputs:
            self._assign(output, inputs)
        results = self._enter(key)
        for argument in arguments:  # callbacks, and next(iterator)
            results |= self._enter(self._key(argument))
        if CLOCKS.fullmatch(name) or key in self._clocks:
            return {CLOCK}
        inputs |= self._read(receiver or node.func)
        if receiver and ACCUMULATING.fullmatch(name):
            self._flow(inputs, self._key(receiver))
        elif not LOGGING.fullmatch(name) and not self._is_pure(key):
            self._flow(inputs, TRAINING)
        return inputs | results

    def _branch(self, node: ast.If) -> None:
        conditions, controls = self._conditions, self._controls
        self._controls = controls | self._visit(node.test)
        test = ast.unparse(node.test)
        # A retried step starts at its first micro-batch, so what is assigned there is not carried.
        taken = {part for part in test.split(" and ") if not FIRST_MICRO_BATCH.fullmatch(part)}
        defined = []
        for added, body in ((taken, node.body), ({f"not {test}"}, node.orelse)):
            self._conditions = conditions | added
            self._visit(*body)
            defined.append(set(filter(self._defined, self.assigned)))
        for key in defined[0] & defined[1]:
            self._definitions[key].add(conditions)
        self._conditions, self._controls = conditions, controls

    def _visit(self, *nodes: ast.AST) -> set[str]:
        """Return the keys that the nodes' values are computed from."""
        inputs: set[str] = set()
        for node in nodes:
            match node:
                case ast.Name() | ast.Attribute() | ast.Subscript():
                    inputs |= self._read(node) | self._enter(self._key(node))
                case ast.Call():
                    inputs |= self._call(node)
                case ast.If():
                    self._branch(node)
                case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
                    for item, read in zip(targets, [self._visit(one) for one in values], strict=True):
                        self._assign(item, read)
                case ast.Assign(targets, value):
                    self._assign(ast.Tuple(targets), self._visit(value))
                case ast.AugAssign():
                    self._assign(node.target, self._visit(node.target, node.value))
                case ast.AnnAssign(target, _, ast.expr() as value) | ast.NamedExpr(target, value):
                    self._assign(target, self._visit(value))
                    inputs |= self._read(target)
                case ast.withitem(value, ast.expr() as alias):
                    self._assign(alias, self._visit(value))
                case ast.For() | ast.comprehension():
                    self._assign(node.target, self._visit(node.iter))
                    inputs |= self._visit(
                        *(node.body + node.orelse if isinstance(node, ast.For) else node.ifs)
                    )
                case ast.ListComp() | ast.SetComp() | ast.GeneratorExp():
                    inputs |= self._visit(*node.generators, node.elt)
                case ast.DictComp():
                    inputs |= self._visit(*node.generators, node.key, node.value)
                case ast.Return(ast.Tuple() | ast.Dict() as value) if self._stack:
                    for source in self._visit(value):  # `return loss, elapsed` does not make the loss a timer
                        self._influence[source].add(f"{id(self._stack[-1])}:return")
                case ast.Return() if self._stack:
                    self._flow(self._visit(*ast.iter_child_nodes(node)), f"{id(self._stack[-1])}:return")
                case ast.Break() | ast.Continue() | ast.Return() | ast.While() | ast.Match():
                    self._flow(self._visit(*ast.iter_child_nodes(node)), TRAINING)
                case _:
                    inputs |= self._visit(*ast.iter_child_nodes(node))
        return inputs


def _reachable(edges: Mapping[str, set[str]], start: str) -> set[str]:
    found, pending = {start}, [start]
    while pending:
        new = edges.get(pending.pop(), set()) - found
        found |= new
        pending += new
    return found
