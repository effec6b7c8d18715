# The daemon's image. Build it from the repository's root: docker build -f deploy/Dockerfile -t larder .

FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
# For a build without the .git directory: the commit that larder_build_info reports.
ARG LARDER_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --release --locked --package larder-server \
    && cp target/release/larder /usr/local/bin/larder

FROM debian:bookworm-slim
# The system's authorities verify https origins.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --no-create-home --home-dir /var/lib/larder larder \
    && install --directory --owner larder --group larder /var/lib/larder
COPY --from=build /usr/local/bin/larder /usr/local/bin/larder
USER 10001:10001
# A single node without node.data_dir saves its values under the home directory, also with `--user`.
ENV HOME=/var/lib/larder
WORKDIR /var/lib/larder
# Clients, peers, gossip and admin.
EXPOSE 5273 5274 5275/udp 5276
ENTRYPOINT ["larder"]
CMD ["serve", "--config", "/etc/larder/larder.toml"]
