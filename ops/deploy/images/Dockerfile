# Images of a coordinator and of a worker. `docker compose build` compiles in the first stage; `make images` has
# compiled on this machine before, which that stage then takes.
ARG BUILD=rust:1-bookworm
ARG BASE=debian:12-slim

FROM $BUILD AS programs
WORKDIR /evoring
COPY . .
RUN test -d target/image || { \
      apt-get update && apt-get install -y --no-install-recommends python3-pip && \
      ops/deploy/images/programs.sh release; }

FROM $BASE AS coordinator
COPY --from=programs /evoring/target/image/coordinator/ /
# Volumes that are empty get the owners of these folders.
RUN mkdir -p /data /tokens/coordinator /tokens/worker /tokens/submitter /tokens/viewer \
 && chown -R 10001:10001 /data /tokens \
 && evoring --version && evoring-coordinator --version
ENV XDG_STATE_HOME=/data HOME=/data
USER 10001:10001
VOLUME /data
ENTRYPOINT ["evoring"]

# Programs that jobs bring need what they need: another BASE, or an image made from this one.
FROM $BASE AS worker
# libtorch is by far the largest part, and changes least.
COPY --from=programs /evoring/target/image/lib/ /usr/local/lib/evoring/
RUN echo /usr/local/lib/evoring > /etc/ld.so.conf.d/evoring.conf && ldconfig
COPY --from=programs /evoring/target/image/worker/ /
RUN mkdir -p /data /tokens/worker && chown -R 10001:10001 /data /tokens \
 && evoring --version && evoring-worker --version && evoring-executor --version && evoring-executor-torch --version
ENV XDG_STATE_HOME=/data HOME=/data
USER 10001:10001
VOLUME /data
ENTRYPOINT ["evoring"]
