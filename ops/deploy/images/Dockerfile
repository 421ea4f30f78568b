# Coordinator and worker images. `docker compose build` compiles in the first stage; with `make images`,
# that stage reuses the binaries compiled on the host.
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
# Empty volumes inherit the ownership of these directories.
RUN mkdir -p /data /tokens/coordinator /tokens/worker /tokens/submitter /tokens/viewer \
 && chown -R 10001:10001 /data /tokens \
 && evoring --version && evoring-coordinator --version
ENV XDG_STATE_HOME=/data HOME=/data
USER 10001:10001
VOLUME /data
ENTRYPOINT ["evoring"]

# If jobs need additional software, use another BASE or derive an image from this one.
FROM $BASE AS worker
# libtorch is by far the largest layer and changes least often.
COPY --from=programs /evoring/target/image/lib/ /usr/local/lib/evoring/
RUN echo /usr/local/lib/evoring > /etc/ld.so.conf.d/evoring.conf && ldconfig
COPY --from=programs /evoring/target/image/worker/ /
RUN mkdir -p /data /tokens/worker && chown -R 10001:10001 /data /tokens \
 && evoring --version && evoring-worker --version && evoring-executor --version && evoring-executor-torch --version
ENV XDG_STATE_HOME=/data HOME=/data
USER 10001:10001
VOLUME /data
ENTRYPOINT ["evoring"]
