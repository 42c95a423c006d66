# An image with Keepstep and PyTorch that runs as a non-root user. Build it from the repository's root:
#   docker build -f deploy/kubernetes/Dockerfile -t registry.example.com/keepstep .
# Add your code in an image of your own:
#   FROM registry.example.com/keepstep
#   COPY train.py .
# PyPI's PyTorch includes the CUDA libraries; the node's container runtime provides the driver.
FROM python:3.14-slim

# Keepstep's installation needs a compiler, and so does torch.compile at run time.
# Without the verbs library and its providers, NCCL uses TCP.
RUN apt-get update && apt-get install --yes --no-install-recommends g++ libibverbs1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/*

WORKDIR /opt/keepstep
COPY pyproject.toml setup.py constraints.txt README.md LICENSE ./
COPY keepstep keepstep
COPY examples examples
RUN pip install --no-cache-dir --constraint constraints.txt ".[gpu,signatures]"

RUN useradd --uid 1000 --user-group --create-home train && install -d -o train -g train /workspace
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 1000:1000
WORKDIR /workspace
ENV PYTHONUNBUFFERED=1
CMD ["keepstep", "--help"]
