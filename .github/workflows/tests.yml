# Runs one command as root, which network namespaces, mounts and the schedulers need.
name: Tests
on:
  workflow_call:
    inputs:
      name:
        description: The name of the uploaded test results
        type: string
        required: true
      command:
        type: string
        required: true
permissions:
  contents: read
jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Make room for several builds of PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      - name: Run ${{ inputs.command }}
        env:
          COMMAND: ${{ inputs.command }}
        run: sudo env "PATH=$PATH" bash -c "$COMMAND"
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: ${{ inputs.name }}
          path: build/junit
