"""Name the weights that an export lacks, because they are not registered as replicated modules."""

from __future__ import annotations

from keepstep.checkpoint.export import ExportNotes
from keepstep.checkpoint.names import module_paths, own_tensors
from keepstep.checkpoint.weight_search import WeightSearch
from keepstep.model_aware.state import objects, stateful
from keepstep.model_aware.state.registry import Protected


def export_notes(protected: Protected, training_thread_id: int) -> ExportNotes:
    """Search the registered objects and the script's variables. Any thread. Never raises."""
    try:
        search = WeightSearch()
        search.search([*protected.modules.items(), *protected.others.items(), *protected.per_rank.items()])
        search.search_thread(training_thread_id, objects.variables)
        return ExportNotes(unexported=_unexported(protected, search), is_search_complete=search.is_complete)
    except Exception:  # the checkpoint is as good without these notes, and an export warns
        return ExportNotes(is_search_complete=False)


def _unexported(protected: Protected, search: WeightSearch) -> list[str]:
    registered = {id(part) for module in protected.modules.values() for part in module.modules()}
    weights = [
        tensor for name, module in protected.modules.items() for _, tensor in module_paths(name, module)
    ]
    parameters = list(protected.parameters().values())
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    known = set(map(objects.storage_address, [*weights, *gradients, *protected.whole_tensors().values()]))
    names = [
        path
        for path, module in search.modules.items()
        if any(own_tensors(part) for part in module.modules() if id(part) not in registered)
    ]
    names += [
        path
        for path, tensors in search.copies_of(weights or parameters).items()
        if not known.issuperset(map(objects.storage_address, tensors.values()))
    ]
    # Unlike a parameter, a plain tensor is saved as a value.
    return names + [
        name for name, value in protected.others.items() if stateful.is_counter(value) and value.ndim
    ]
