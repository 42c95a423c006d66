name: Newest dependencies
on:
  schedule:
    - cron: "41 5 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  newest:
    uses: ./.github/workflows/tests.yml
    with:
      name: newest
      command: make test-newest
  newest-python:
    uses: ./.github/workflows/tests.yml
    with:
      name: newest-python
      command: make test-newest-python
