"""Print the integrations and their libraries' installed versions as JSON, for `keepstep doctor`."""

from __future__ import annotations

import json

from keepstep.transparent.integrations import catalog


def main() -> None:
    rows = []
    for integration in catalog.built_in():
        if integration.distributions:
            version = integration.installed_version()
            rows.append(
                {
                    "name": integration.name,
                    "installed": version,
                    "tested": integration.tested,
                    "is_tested": version is not None and integration.is_tested(version),
                }
            )
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
