# One member of a run, whose directory is mounted at /member: docs/guides/sites.md
FROM golang:1.27-trixie AS cometbft
RUN CGO_ENABLED=0 GOBIN=/out go install github.com/cometbft/cometbft/cmd/cometbft@v0.40.1

# This image has the compiler that the C kernels need.
FROM python:3.15-trixie AS build
# "cpu", or empty for PyTorch's default build, which has CUDA.
ARG TORCH_BACKEND=cpu
# For example "huggingface,chain".
ARG EXTRAS=""
WORKDIR /source
COPY . .
RUN pip install --no-cache-dir -c constraints.txt uv \
    && python -m venv /opt/torchbft \
    && uv pip install --no-cache --compile-bytecode --python /opt/torchbft -c constraints.txt \
        ${TORCH_BACKEND:+--torch-backend "$TORCH_BACKEND"} ".[$EXTRAS]" \
    && /opt/torchbft/bin/python -c "from torchbft.tensors import kernels; assert kernels.built()"

FROM python:3.15-slim-trixie
# torch.compile needs a compiler.
RUN apt-get update && apt-get install -y --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*
COPY --from=cometbft /out/cometbft /usr/local/bin/
COPY --from=build /opt/torchbft /opt/torchbft
# HOME and USER stand in for the passwd entry that the id of "docker run --user" lacks.
ENV PATH=/opt/torchbft/bin:$PATH HOME=/member USER=torchbft PYTHONUNBUFFERED=1
# With "docker run --init", the stop signal then also reaches the children of a shell.
ENV TINI_KILL_PROCESS_GROUP=1
USER 1000:1000
WORKDIR /member
EXPOSE 7700 7701
# The same as Ctrl-C. As process 1, Python would ignore SIGTERM.
STOPSIGNAL SIGINT
CMD ["torchbft", "join", "run.toml", "--wait-for-node"]
