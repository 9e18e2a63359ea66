# Built from the root of the project, since the service depends on it by path: see compose.yaml.
FROM rust:1.100-slim-trixie AS build
RUN apt-get update && apt-get install --yes --no-install-recommends g++ libssl-dev make pkg-config && rm -rf /var/lib/apt/lists/*
WORKDIR /build
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/build/target \
    cargo build --locked --release --package orders && cp target/release/orders /usr/local/bin/

FROM debian:trixie-slim
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates libssl3t64 tini && rm -rf /var/lib/apt/lists/*
COPY --from=build /usr/local/bin/orders /usr/local/bin/
USER nobody
EXPOSE 8080 9000
# As PID 1, the service would ignore SIGTERM until its worker runs.
ENTRYPOINT ["tini", "--"]
CMD ["orders"]
