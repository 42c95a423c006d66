"""Installs each adapter wholly or not at all, and keeps its errors from the script."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import ModuleType

from keepstep.patching.declarations import Adapter, Integration, locate
from keepstep.patching.imports import when_imported
from keepstep.patching.patches import Patches

_MAX_CAUSE_CHARS = 200


class IntegrationRegistry:
    """The integrations of a process. `report` gets one line for each adapter that does not work."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._reported: set[Adapter] = set()
        # The installations that wait for `torch_is_ready`, and None after that.
        self._postponed: list[Callable[[], None]] | None = []

    def watch(self, integration: Integration) -> None:
        """Install each of the integration's adapters once its module has been imported."""
        for adapter in integration.adapters:
            when_imported(adapter.module, functools.partial(self._on_import, integration, adapter))

    def torch_is_ready(self) -> None:
        """Allow the adapters that need torch, and Keepstep's hooks in it."""
        postponed = self._postponed or []
        self._postponed = None
        for install in postponed:
            install()

    def _on_import(self, integration: Integration, adapter: Adapter, module: ModuleType) -> None:
        if self._postponed is None or adapter.before_torch:
            self._install(integration, adapter, module)
        else:
            self._postponed.append(functools.partial(self._install, integration, adapter, module))

    def _install(self, integration: Integration, adapter: Adapter, module: ModuleType) -> None:
        patches = Patches(on_error=functools.partial(self._report_failure, integration, adapter))
        try:
            for target in adapter.qualified_targets():
                locate(target)
            adapter.install(module, patches)
        except Exception as error:
            patches.remove()
            self._report_failure(integration, adapter, error)

    def _report_failure(self, integration: Integration, adapter: Adapter, error: Exception) -> None:
        if adapter in self._reported:
            return
        self._reported.add(adapter)
        try:
            version = integration.version_providing(adapter.module)
        except Exception:  # the environment's metadata is damaged
            version = "of an unknown version"
        if version is None and integration.distributions:
            return
        library = f"{integration.name} {version}" if version else integration.name
        cause = str(error) if type(error) is LookupError else f"{type(error).__name__}: {error}"
        text = f"the integration of {library} does not work ({cause[:_MAX_CAUSE_CHARS]}), so {adapter.consequence}"
        if integration.tested:
            text += f". Tested versions: {', '.join(integration.tested)}"
        self._report(text)
