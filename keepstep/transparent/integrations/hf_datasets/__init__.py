"""Hugging Face `datasets`: iterations over streams and tables continue on a replacement.

Tests: `tests/unit/transparent/loaders/test_streams.py` and `tests/transparent/test_data.py`.
"""

from keepstep.patching.declarations import Adapter, Integration, lazy_installer
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types

INTEGRATIONS = (
    Integration(
        name="Hugging Face datasets",
        distributions=("datasets",),
        tested=("5.2", "5.3"),
        purpose="Continues iterations over streams and tables.",
        declare=lambda: declare_types(Treatment.IMMUTABLE, "datasets.table.Table"),
        adapters=(
            Adapter(
                module="datasets.iterable_dataset",
                targets=(
                    "IterableDataset.__iter__",
                    "IterableDataset.iter",
                    "IterableDataset.epoch",
                    "IterableDataset.state_dict",
                ),
                install=lazy_installer(f"{__name__}.streams:install"),
                consequence="a job that reads a streaming dataset may be unprotected",
            ),
            Adapter(
                module="datasets.iterable_dataset",
                targets=(
                    "ExamplesIterable.__iter__",
                    "ArrowExamplesIterable.__iter__",
                    "ArrowExamplesIterable._iter_arrow",
                    "pyarrow:Table.to_reader",
                ),
                install=lazy_installer(f"{__name__}.readers:install"),
                consequence="a recovery reads a shuffled stream again from the start of its epoch",
            ),
            Adapter(
                module="datasets.arrow_dataset",
                targets=("table_iter", "Dataset.iter"),
                install=lazy_installer(
                    "keepstep.transparent.integrations.pyarrow.readers:install_table_iter"
                ),
                consequence="a job is unprotected while it iterates over a Dataset without a DataLoader",
            ),
        ),
    ),
)
