name: Promises and extended suite
on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  promises:
    uses: ./.github/workflows/tests.yml
    with:
      name: promises
      command: .ci/promises
  extended:
    strategy:
      fail-fast: false
      matrix:
        share: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30]
    uses: ./.github/workflows/tests.yml
    with:
      name: share-${{ matrix.share }}
      command: .ci/extended ${{ matrix.share }}
