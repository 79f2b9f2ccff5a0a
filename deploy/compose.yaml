# One member, without TLS or users: docker compose --file deploy/compose.yaml up --wait
name: quorate

services:
  store:
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command:
      - etcd
      - --data-dir=/var/lib/quorate
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://store:2379
      - --auto-compaction-retention=1h
    ports:
      - "127.0.0.1:2379:2379"
    volumes:
      # A new volume takes its owner from the image. At another path it would belong to root, and be unwritable.
      - data:/var/lib/quorate
    healthcheck:
      # The image has no shell, curl or etcdctl.
      test: [CMD, quorate, status, "--endpoints=http://127.0.0.1:2379"]
      interval: 5s
      timeout: 5s
      start_period: 30s
    restart: unless-stopped

volumes:
  data:
