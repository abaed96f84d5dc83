# The image contains the program and Tesseract with their shared libraries, and a shell without other commands for the start script
# of the chart. It has no package manager and no root user. `--build-arg OCR_PACKAGES=tesseract-ocr-deu` adds a language for scans.
#
#   docker build -f deploy/Dockerfile -t flotilla:0.2.0 .
#
# The first start writes the key of the administrator to /var/lib/flotilla/keys/admin.key.
#
# A GPU needs drivers, so `--target gpu` builds a larger image with the same program on Debian.

FROM rust:1.100-trixie AS build
WORKDIR /src
COPY . .
# The final image does not contain this stage. The caches speed up the next build.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --profile dist --locked -p flotilla --features operator,gpu,onnx,mcp,documents,postgres \
    && cp target/dist/flotilla /flotilla \
    && install -D -m 644 -t /licenses LICENSE-APACHE LICENSE-MIT \
    && python3 deploy/release/notices.py "$(rustc --print host-tuple)" > /licenses/NOTICES

FROM debian:trixie-slim AS root
ARG OCR_PACKAGES
RUN apt-get update && apt-get install -y --no-install-recommends busybox-static ca-certificates tesseract-ocr $OCR_PACKAGES
COPY --from=build /flotilla /usr/local/bin/flotilla
COPY deploy/image-root.sh /image-root.sh
RUN sh /image-root.sh /usr/local/bin/flotilla /rootfs

FROM debian:trixie-slim AS gpu
# Mesa supports AMD and Intel. NVIDIA's container runtime mounts its Vulkan driver, which needs libegl1 and libxext6.
ARG OCR_PACKAGES
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates libegl1 libvulkan1 libxext6 mesa-vulkan-drivers \
        tesseract-ocr $OCR_PACKAGES \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o 65532 -g 65532 /var/lib/flotilla /var/lib/flotilla/keys
COPY --from=build /flotilla /usr/local/bin/flotilla
COPY --from=build /licenses /licenses
ENV NVIDIA_DRIVER_CAPABILITIES=compute,graphics,utility
ENV HF_HOME=/var/lib/flotilla/models
USER 65532:65532
VOLUME /var/lib/flotilla
EXPOSE 15002 15003 15010
ENTRYPOINT ["flotilla"]
CMD ["up", "--data=/var/lib/flotilla/data", "--generate-keys=/var/lib/flotilla/keys", "--bind=0.0.0.0", "--insecure-bind"]

FROM scratch
COPY --from=root /rootfs /
COPY --from=build /licenses /licenses
ENV PATH=/usr/local/bin
ENV HF_HOME=/var/lib/flotilla/models
USER 65532:65532
# Data folder, owned by the user above.
VOLUME /var/lib/flotilla
EXPOSE 15002 15003 15010
# After SIGTERM, the process transfers its leaderships, finishes running calls and flushes the log.
STOPSIGNAL SIGTERM
ENTRYPOINT ["flotilla"]
CMD ["up", "--data=/var/lib/flotilla/data", "--generate-keys=/var/lib/flotilla/keys", "--bind=0.0.0.0", "--insecure-bind"]
