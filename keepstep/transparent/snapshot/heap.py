"""Captures and restores the stack and heap of this process."""

from __future__ import annotations

import dataclasses
import functools
import sys
from array import array
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Sequence, Set
from itertools import chain
from types import FrameType
from typing import Any

from keepstep.transparent.problems import InexactRestoreError, Problem, RestoreError
from keepstep.transparent.process import clocks, cpython
from keepstep.transparent.process.collector import collector_paused
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.adopted import read_adopted, write_adopted
from keepstep.transparent.snapshot.assumptions import Assumptions, UncheckedData, assumptions_of
from keepstep.transparent.snapshot.attribution import WalkAttribution
from keepstep.transparent.snapshot.builder import Builder, Matching, adoptions
from keepstep.transparent.snapshot.images.comparison import ADOPTED, compare, paths, routes
from keepstep.transparent.snapshot.images.fields import variable_names
from keepstep.transparent.snapshot.images.image import (
    VERSION,
    Image,
    Snapshot,
    SnapshotHeader,
    decode,
    in_version_of,
    without_roots,
)
from keepstep.transparent.snapshot.images.nodes import links
from keepstep.transparent.snapshot.images.origins import assign_origins
from keepstep.transparent.snapshot.images.pages import HEADER, ORIGINS, pack
from keepstep.transparent.snapshot.interpreter import library_values
from keepstep.transparent.snapshot.interpreter.process import BOOKKEEPING, ProcessState
from keepstep.transparent.snapshot.interpreter.stack import Stack
from keepstep.transparent.snapshot.interpreter.threads import HelperThreads
from keepstep.transparent.snapshot.kinds.base import UNREAD, Scope
from keepstep.transparent.snapshot.kinds.classify import fall_back_to_pickling
from keepstep.transparent.snapshot.kinds.referents import write_held
from keepstep.transparent.snapshot.kinds.selected_variables import holds_script_variables
from keepstep.transparent.snapshot.kinds.torch_fields import in_restore_order
from keepstep.transparent.snapshot.modules import UserModules, is_user_module, load, module_of, namespace_of
from keepstep.transparent.snapshot.rules import rule_for
from keepstep.transparent.snapshot.storages import StorageStore
from keepstep.transparent.snapshot.type_rules import standard_rules
from keepstep.transparent.snapshot.views.placement import unrecorded_views
from keepstep.transparent.snapshot.views.survey import WalkedHeap
from keepstep.transparent.snapshot.walker import HeapWalker

standard_rules.register()

_EXTRA = "<extra>"
_MAX_WALKS = 8  # of one capture, which walks again after it has worked around a problem
_MAX_REPORTED = 8
_MAX_UNSTORED = 16  # a replacement runs one more segment for each
_CAPTURES_IN_DOUBT = 3  # a recovery may restore a snapshot that is this many captures old
_NOT_COVERED = (None, "named", "local", "problem")
_MIN_HISTORY_TENSORS = 1024


class Heap:
    """The script's state in this process. Use it on the training thread only.

    Args:
        isolated: Capture only `extra`, and treat the user's modules as libraries. The heap then works like a
            `pickle` that can copy generators.
        detach: For a heap that is captured once. It gets each object that the heap is about to enter, and may take
            it over by returning a name for `storages.resolve`. Such a heap stores data of any size, and walks large
            containers, because pools would only copy their items.

    Attributes:
        adopted: The library globals that are roots, as (module, name).
        abandoned: Those that were adopted and can no longer be captured, with the reason.
        assumptions: What the last restore has taken on trust.
        after_walk: Called within a capture, with the addresses of the objects that are new in it or whose memory
            it views. What it adopts is part of that capture.
    """

    def __init__(
        self,
        storages: StorageStore,
        *,
        isolated: bool = False,
        detach: Callable[[Any], Hashable | None] | None = None,
    ) -> None:
        self.adopted: set[tuple[str, str]] = set()
        self.abandoned: dict[tuple[str, str], str] = {}
        self.assumptions = Assumptions()
        self.after_walk: Callable[[list[Set[int]]], None] | None = None
        self._problems: list[Problem] = []  # of the last walk's objects
        self._omissions: tuple[str, ...] = ()
        self._object_omissions: tuple[str, ...] = ()
        self._omission_reasons: set[str] = set()
        self._unchecked_containers: tuple[int, ...] = ()  # as of the last walk
        self._unchecked = UncheckedData()
        self._storages, self._isolated = storages, isolated
        self._walker = HeapWalker(storages, isolated=isolated)
        self._walker.capture.detach = detach
        self._walker.capture.bulk.stores_all = detach is not None
        self._stack, self._modules, self._process = Stack(), UserModules(), ProcessState()
        self._threads = HelperThreads(self._stack)
        self._root, self._site, self._established = 0, "", 1
        self._pages: tuple[bytes, ...] = ()
        self._image: Image | None = None
        self._origins = ORIGINS + pack({})
        self._most_native: dict[str, Counter[str]] = {}  # by site
        self._history_limit = self._next_survey_nodes = _MIN_HISTORY_TENSORS
        self._found_late: deque[list[str]] = deque(maxlen=_CAPTURES_IN_DOUBT)

    # ---- capture --------------------------------------------------------------------------------

    def capture(
        self, stack: Sequence[FrameType], extra: object, wait_for_device: Callable[[], bool] | None = None
    ) -> Snapshot:
        """Capture `stack`, `extra` and all that they or the user's modules lead to. Never raises.

        Args:
            stack: The frame of `__main__` first. Keepstep's own frames are skipped.
            wait_for_device: Waits until no GPU writes to host memory. It is called once, unless the capture fails
                earlier: after most of the walk, and before any storage is described or any array or pool is read.
                It must raise no `Exception`. It returns whether the script's objects may have changed meanwhile, and they
                are then walked again.
        """
        is_outdated = False

        def between_phases() -> None:
            nonlocal is_outdated
            is_outdated = wait_for_device is not None and wait_for_device()
            self._check_pools()

        try:
            with collector_paused():
                walker, frames = self._walker, self._stack.script_frames(stack)
                walker.number += 1
                self._walk(frames, extra, with_storages=True, between_phases=between_phases)
                if is_outdated:
                    self._walk(frames, extra, with_storages=True)
                problems = [] if self._isolated else self._stack.problems(frames)
                problems += self._threads.problems(lambda key: walker.node(key).born <= self._established)
                problems += self._problems
                native = self._native_counts()
                if walker.capture.bulk.unstored > _MAX_UNSTORED:
                    problems += self._unstored_problems()
                most = self._most_native.get(self._site)
                if not self._isolated and (most is None or native - most):
                    self._most_native[self._site] = native | (most or Counter())
                    self._set_origins(assign_origins(self.image()))
                return Snapshot(self._pages, self._site, tuple(problems), native, self._omissions)
        except Exception as error:
            problem = Problem(
                "the script", f"its capture has failed ({error!r})", "Report this to Keepstep's maintainers."
            )
            return Snapshot((), self._site, (problem,), Counter())

    def release(self) -> None:
        """Free the last capture and the script's objects that it keeps alive. No capture follows."""
        self._walker = HeapWalker(self._storages, isolated=self._isolated)
        self._threads = HelperThreads(self._stack)
        self._pages = ()
        self._image = None

    def mark_established(self) -> None:
        """Have the objects of the last capture restored in place."""
        self._established = self._walker.number

    def image(self) -> Image:
        """Return the last capture, decoded."""
        if self._image is None:
            self._image = decode(self._pages)
        return self._image

    def why_unverified(self) -> str | None:
        """Return why a restore of the last capture would not be known to be exact, or None."""
        arrays = self._storages.assumed_arrays()
        unchecked = self._unchecked.why_unverified(
            self._walker, self._unchecked_containers, arrays, self.image
        )
        reasons = (*self._omissions, unchecked, self._process.compiler.why_unverified())
        return "; ".join(filter(None, reasons)) or None

    def growing_history(self) -> tuple[str, int] | None:
        """After a capture: return where tensors have piled up, and their number. It is reported whenever it doubles."""
        walker = self._walker
        if len(walker.keys()) < self._next_survey_nodes:
            return None
        self._next_survey_nodes = len(walker.keys()) + self._history_limit
        tensors = walker.tensors_born_after(self._established)
        if len(tensors) < self._history_limit:
            return None
        self._history_limit = 2 * len(tensors)
        for route in routes(self._root, walker.node, [tensors[len(tensors) // 2]]).values():
            holder = max((key for key, _ in route), key=lambda key: len(links(walker.node(key))))
            return self._paths([holder])[0], len(tensors)
        return None

    def scan_all(self) -> list[str]:
        """Check all data that is presumed constant. Return the paths of changes that recent captures have missed."""
        with collector_paused():
            missed = self._paths(self._walker.capture.bulk.check_all())
        return [*chain.from_iterable(self._found_late), *missed]

    def _check_pools(self) -> None:
        found: dict[int, str] = {}
        if keys := self._walker.capture.bulk.check_some():
            image = self.image()  # that of the last capture, because the walker's table is half updated
            found = paths(image.header.root, image.table.__getitem__, keys)
        self._found_late.append(list(found.values()))

    def _native_counts(self) -> Counter[str]:
        """Count the objects by type, so that one that each step makes anew is not new each time."""
        counts = Counter(self._walker.native.values())
        if "data" in counts and (unstored := self._walker.capture.bulk.unstored):
            counts["late data"] = unstored  # no earlier version can stand for it
        return counts

    def _unstored_problems(self) -> list[Problem]:
        keys = [key for key in self._walker.native if self._walker.node(key).kind == "pool"]
        reason = "it is too large for a snapshot, and is changed or built again and again"
        return [
            Problem(path, reason, "Shuffle indices instead, or build it once.") for path in self._paths(keys)
        ]

    def _set_origins(self, origins: dict[int, bytes]) -> None:
        table = self.image().table
        self._origins = ORIGINS + pack(
            {key: (one, table[key].born) for key, one in origins.items() if key in table}
        )
        self._pages, self._image = (*self._pages[:-1], self._origins), None

    def _paths(self, keys: list[int]) -> list[str]:
        return list(paths(self._root, self._walker.node, keys).values()) if keys else []

    def _walk(
        self,
        frames: Sequence[FrameType],
        extra: object,
        *,
        with_storages: bool,
        births: dict[int, int] | None = None,
        between_phases: Callable[[], None] | None = None,
    ) -> object:
        """Update the pages. All captured objects stay alive for as long as the result does."""
        walker = self._walker
        capture = walker.capture
        capture.with_storages, capture.script_globals = with_storages, frames[0].f_globals if frames else None
        if frames:
            capture.unread = functools.partial(self._stack.without_unread, frames[0])
        try:
            for walks in range(1, _MAX_WALKS + 1):
                if not self._isolated:
                    self._threads.prepare_loaders(walker)
                root = Scope("", self._roots(frames, extra))
                alive = walker.walk(root, births, between_phases)
                self._root = id(root)
                between_phases = None
                # This comes first, so that nothing is adopted or worked around for the inside of such a loader.
                may_apply_rules = with_storages and not self._isolated and walks < _MAX_WALKS
                if may_apply_rules and self._threads.apply_rule_to_loaders(walker, self._root):
                    continue
                if walks > 1:
                    walker.added.intersection_update(walker.keys())
                has_adopted = with_storages and self._adopt_shared(
                    [walker.added, *capture.bulk.new_addresses()]
                )
                has_released = capture.bulk.release_shared(walker.keys(), walker.added)
                is_outdated = (
                    has_adopted or has_released or (walker.problems and self._work_around_problems())
                )
                if is_outdated and walks < _MAX_WALKS:
                    continue
                memory_map = capture.memory.finish(
                    WalkedHeap(walker.keys(), walker.node, self._stack.left_out)
                )
                if not (with_storages and self._adopt_shared(capture.memory.viewed)):
                    break
        finally:
            capture.memory.clear()
            self._stack.left_out.clear()
            capture.unread, capture.bulk.in_setup = dict, False
        self._site = self._stack.site(frames)
        shared_parts = capture.bulk.shared_parts
        capture.bulk.update_shared_parts(walker.keys(), walker.added)
        walker.added.clear()
        attribution = WalkAttribution(self._root, walker.node, frames)
        self._problems = attribution.problems(walker.problems, _MAX_REPORTED)
        self._update_omissions(attribution)
        self._unchecked_containers = capture.bulk.unchecked()
        header = SnapshotHeader(
            self._root,
            self._site,
            walker.number,
            self._established,
            capture.bulk.unstored,
            shared_parts.aliases(),
            self._unchecked_containers,
            VERSION,
            self._omissions,
            (memory_map.stored(),),
            shared_parts.links(),
        )
        data_pages = chain(capture.memory.pools.pages(), shared_parts.pages(), *walker.data_pages.values())
        data = {id(page): page for page in data_pages}
        self._pages, self._image = (
            (HEADER + pack(tuple(header)), *walker.nodes.pages(), *data.values(), self._origins),
            None,
        )
        return alive

    def _update_omissions(self, attribution: WalkAttribution) -> None:
        """Name one object for each reason. Finding a path takes long, so only when the reasons have changed."""
        omissions = self._walker.omissions | self._walker.capture.memory.omissions
        keys = {reason: key for key, reason in omissions.items()}
        if keys.keys() != self._omission_reasons:
            reasons = {key: reason for reason, key in keys.items()}
            self._object_omissions = tuple(sorted(attribution.omissions(reasons)))
            self._omission_reasons = set(keys)
        of_threads = () if self._isolated else self._threads.survey(self._walker, self._root)
        self._omissions = self._object_omissions + of_threads

    def _roots(self, frames: Sequence[FrameType], extra: object) -> dict[str, Any]:
        if self._isolated:
            return {_EXTRA: extra}
        roots: dict[str, Any] = {
            name: namespace_of(module) for name, module in self._modules.current().items()
        }
        if frames:
            roots["__main__"] = frames[0].f_globals
        for frame in frames:
            namespace = frame.f_globals
            is_unimported = namespace is not frames[0].f_globals and module_of(namespace) is None
            if is_unimported and holds_script_variables(namespace, frame.f_code.co_filename):
                roots[f"<globals of {frame.f_code.co_name}()>"] = namespace
        roots |= self._stack.read(frames) | self._threads.read() | {_EXTRA: extra} | self._process.capture()
        for module, name in sorted(self.adopted):
            roots[f"{ADOPTED}{module}:{name}"] = read_adopted(module, name)
        return roots

    def _work_around_problems(self) -> bool:
        """Leave out what holds an uncopyable object, where that is allowed. Returns whether anything was."""
        walker, changed = self._walker, False
        for key, route in routes(self._root, walker.node, walker.problems).items():
            holders = [holder for holder, _ in route]
            # An attribute is two steps from its owner, because the attribute dict has a node of its own.
            if len(route) > 1 and route[-2][1] == ("attributes",) and _pickle_owner(holders[-2], key):
                walker.invalidate({holders[-2]})
                changed = True
            elif (label := route[0][1]).startswith(ADOPTED):
                module, _, name = label.removeprefix(ADOPTED).partition(":")
                self.adopted.discard((module, name))
                self.abandoned[module, name] = walker.problems[key].reason
                changed = True
            elif unread := self._stack.unread.intersection(holders) - self._stack.disposable:
                self._stack.disposable |= unread
                changed = True
            # A rule would apply to the rank's snapshots too, which one loader's checkpoint must not decide.
            elif walker.capture.detach is None and any(
                map(_apply_rule, reversed(cpython.objects_at(array("Q", holders))))
            ):
                changed = True
            elif held := _held_steps(route, walker):
                holder, name = held[-1]
                walker.uncopyable_held[walker.node(holder).name, name] = walker.problems[key].reason
                changed = True
                walker.invalidate({holder})
        return changed

    # ---- adoption -------------------------------------------------------------------------------

    def adopt(self, module: str, name: str) -> None:
        """Make a library's global (`name`) or class attribute (`Class.name`) a root. Snapshots carry the adoption."""
        self.adopted.add((module, name))

    def carry(self, values: Sequence[library_values.LibraryValue]) -> None:
        """Have later snapshots give a replacement's libraries these values."""
        self._process.library_values = library_values.encode(values)

    def carried(self) -> list[library_values.LibraryValue]:
        """Return the values of the last `carry`, or those that the last restore has left in force."""
        return library_values.decode(self._process.library_values)

    def show_used_ids(self, rank_pages: Iterable[bytes]) -> None:
        """Have the next restore give libraries the rank's ids that occur in these pages."""
        self._process.rank_pages = tuple(rank_pages)

    def adopt_roots_of(self, image: Image) -> None:
        """Adopt the library globals that `image` holds, as far as this process has imported their modules."""
        self.adopted.update((module, name) for module, name in adoptions(image) if module in sys.modules)
        self._threads.loaders.follow(image)

    def _adopt_shared(self, addresses: list[Set[int]]) -> bool:
        """Call `after_walk`, and return whether it has adopted anything."""
        count = len(self.adopted)
        if self.after_walk is not None and addresses:
            self.after_walk(addresses)
        return len(self.adopted) > count

    def why_not_adoptable(self, module: str, name: str) -> str | None:
        """Return why a library's global cannot be captured, or None."""
        trial = HeapWalker(self._storages, isolated=False)
        trial.capture.with_storages, trial.capture.script_globals = False, self._walker.capture.script_globals
        trial.known = self._walker.keys()
        root = Scope("", {f"{ADOPTED}{module}:{name}": read_adopted(module, name)})
        with collector_paused():
            trial.walk(root)
        where = paths(id(root), trial.node, trial.problems)
        return next((f"{path}: {trial.problems[key].reason}" for key, path in where.items()), None)

    def addresses(self) -> Set[int]:
        """Return the addresses of the objects that have nodes in the last capture."""
        return self._walker.keys()

    def covers(self, obj: object) -> bool:
        """Return whether the last capture holds the state of `obj`, and not just its name."""
        return self._walker.kind_at(obj) not in _NOT_COVERED or is_user_module(obj)

    # ---- restore --------------------------------------------------------------------------------

    def obstacles(self, image: Image) -> list[str]:
        """After a capture: return why `image` cannot be restored now."""
        if image.site != self._site:
            return ["the script is at another call of optimizer.step()"]
        return self._matching(image).obstacles(adopted=False)

    def restore(
        self, image: Image, stack: Sequence[FrameType], reading: clocks.ClockReading | None = None
    ) -> object:
        """Take on `image` at a commit point with the same site, and return its `extra`.

        Args:
            reading: The clocks that the times in `image` refer to. They change while the script's threads are held,
                so that none compares a time of one process with a clock of the other.

        Raises:
            InexactRestoreError: If the result differs from `image`. The script can still continue.
            RestoreError: If it is impossible. The process is then unusable.
        """
        try:
            with (
                collector_paused(),
                self._threads.held(variable_names(image.table[image.header.root]), self._walker),
            ):
                clocks.continue_from(reading)
                return self._restore(image, self._stack.script_frames(stack))
        except RestoreError:
            raise
        except Exception as error:
            raise RestoreError(f"the restore has failed: {error!r}") from error

    def _matching(self, image: Image) -> Matching:
        return Matching(image, in_version_of(self.image(), image))

    def _restore(self, image: Image, frames: Sequence[FrameType]) -> object:
        if image.site != self._stack.site(frames):
            raise RestoreError("the script is at another call of optimizer.step()")
        leftovers: list[str] = []
        if not self._isolated:
            self._threads.await_loaders(image)
            leftovers = self._threads.await_leftovers(image.header.omissions)
        self._import_roots(image)
        walker = self._walker
        alive = self._walk(frames, None, with_storages=False)
        matching = self._matching(image)
        while blocked := matching.blocked_adoptions():  # often a cache, which must not cost the recovery
            self.adopted.difference_update(blocked)
            self.abandoned.update(blocked)
            leftovers += [
                f"{module}.{name} was not restored: {reason}" for (module, name), reason in blocked.items()
            ]
            image = without_roots(image, {f"{ADOPTED}{module}:{name}" for module, name in blocked})
            matching = self._matching(image)
        if obstacles := matching.obstacles():
            raise RestoreError("; ".join(obstacles[:_MAX_REPORTED]))
        leftovers += matching.merged_objects()
        leftovers += unrecorded_views(image, matching.own)
        builder = Builder(matching, walker.capture)
        if not self._isolated:
            self._process.restore_environment(image, builder.value)
        roots = builder.build().values
        _restore_held(builder, matching.own)
        if not self._isolated:
            self._stack.write(frames, roots)
            self._threads.write(roots)
            self._process.restore(roots)
            is_assumed = self._storages.is_assumed_constant
            self.assumptions = assumptions_of(image, is_assumed, self._process.compiler.unverified)
            for module, name in adoptions(image):
                write_adopted(module, name, roots[f"{ADOPTED}{module}:{name}"])
        builder.retire_unused()
        del alive

        walker.number, self._established = image.header.number, image.header.established
        walker.capture.bulk.unstored = image.header.unstored
        births = {id(obj): image.table[key].born for key, obj in builder.built.items()}
        self._walk(frames, roots[_EXTRA], with_storages=False, births=births)
        self._threads.loaders.end_restore()
        # A rule that checks its own restore reports a failure as an omission of this walk.
        has_rule_failed = any(walker.node(key).kind == "rule" for key in walker.omissions)
        own_omissions = self._object_omissions if has_rule_failed else ()
        if omissions := (*(image.header.omissions or own_omissions), *leftovers):
            reasons = filter(None, (*omissions, self.assumptions.unverified))
            self.assumptions = dataclasses.replace(self.assumptions, unverified="; ".join(reasons))
        found = compare(image, in_version_of(self.image(), image), after_restore=True)
        self._set_origins({id(builder.built[key]): origin for key, origin in image.origins.items()})
        if found := [difference for difference in found if BOOKKEEPING not in difference.owners]:
            listed = "; ".join(
                f"{one.path}: {one.left!r:.80} became {one.right!r:.80}" for one in found[:_MAX_REPORTED]
            )
            raise InexactRestoreError(
                f"the restored state differs from the snapshot: {listed}", roots[_EXTRA]
            )
        return roots[_EXTRA]

    def _import_roots(self, image: Image) -> None:
        """Import the modules that the captured process had imported later, so that their objects can be matched."""
        self.adopted.update(adoptions(image))
        self.abandoned = {key: reason for key, reason in self.abandoned.items() if key not in self.adopted}
        variables = [
            node.name for node in image.table.values() if node.kind == "variables" and " " not in node.name
        ]
        for module in (*variables, *(module for module, _ in self.adopted)):
            if module not in sys.modules:
                load(module)


def _pickle_owner(owner: int, part: int) -> bool:
    return fall_back_to_pickling(*cpython.objects_at(array("Q", (owner, part))))


def _apply_rule(holder: object) -> bool:
    rule = rule_for(type(holder))
    return rule is not None and not rule.applies(holder) and rule.start_applying(holder)


def _held_steps(route: list[tuple[int, Any]], walker: HeapWalker) -> list[tuple[int, str]]:
    """Return the steps of a route that follow an entry of `Node.held`."""
    return [(holder, label) for holder, label in route if label in (walker.node(holder).held or ())]


def _restore_held(builder: Builder, own: Image) -> None:
    """Give the objects that have been built their `Node.held`. Those of classes are set with their variables."""
    before = {key: node.held for key, node in own.table.items() if node.held}
    holders = [
        (builder.built[key], node)
        for key, node in builder.image.table.items()
        if (node.held or id(builder.built[key]) in before) and node.kind not in ("class", "variables")
    ]
    for obj, node in in_restore_order(holders):
        held = node.held or {}
        for name in before.get(id(obj), {}).keys() - held.keys():
            write_held(obj, node.kind, name, EMPTY)
        for name, child in held.items():
            if (value := builder.value(child)) is not UNREAD:
                write_held(obj, node.kind, name, value)
