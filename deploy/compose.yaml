# A swarm in containers, in docker compose's own words; docs/training/containers.md explains it.
#
#   docker compose up --scale peer=8                      # in this folder; the first time it builds the images
#   docker compose exec --index 3 peer murmuration status
#   docker compose --profile watch up --scale peer=8      # with Prometheus and Grafana, http://localhost:3000
#   docker compose --profile gpu up --scale peer=7        # and one peer on an NVIDIA GPU
#   docker compose down                                   # removes the containers; `up` continues
#   docker compose down --volumes                         # deletes containers, keys and models
#
# A founder without torch invites; every peer joins with its ticket, and trains on its own share of the data.
# PEERS: into how many shares the data is split. NEW, JOIN: more options of `swarm new` and `join`. DEVICE: a name for
# each service with other data. OWN_VOLUME: set it if the service mounts a named volume at /var/lib/murmuration.
# Without it, the device is in the volume `ticket`, which all containers can read, because `down` keeps only named ones.
#
# For your own model and data, write a second file in this folder, such as clinics.yaml. --trust takes the first 16
# digits of `sha256sum task/patients.py`. If the Python file imports more than torch and NumPy, first build the image
# with PACKAGES. The founder of a table needs the image with torch, as in hospitals.yaml.
#
#   # docker compose -f compose.yaml -f clinics.yaml up founder north south
#   services:
#     founder:
#       environment: {NEW: --task /task/patients.py}
#       volumes: ["./task:/task:ro"]
#     north:
#       extends: {file: compose.yaml, service: peer}
#       environment: {DEVICE: north, OWN_VOLUME: 1, PEERS: 1, JOIN: --data /data/patients.csv --trust 3f9a0c1b5d7e2468}
#       volumes: ["./north:/data:ro", "north:/var/lib/murmuration"]
#     south:
#       extends: {file: compose.yaml, service: peer}
#       environment: {DEVICE: south, OWN_VOLUME: 1, PEERS: 1, JOIN: --data /data/patients.csv --trust 3f9a0c1b5d7e2468}
#       volumes: ["./south:/data:ro", "south:/var/lib/murmuration"]
#   volumes: {north: {}, south: {}}
#
# There are two untested ways to use several machines:
# - Without an orchestrator, give the founder `ports: ["4001:4001"]`, set `internal: false` for the network, and run
#   `docker compose up`. On the other machines, run `docker run ... murmuration join TICKET`. Tickets name the founder
#   as /dns4/founder/tcp/4001.
# - In swarm mode, push both images to a registry, set `driver: overlay` for the network, and put the volume `ticket` on
#   shared storage. Then run `docker stack deploy -c compose.yaml murmuration`.

x-device: &device
  init: true
  restart: unless-stopped
  read_only: true
  tmpfs: ["/tmp:exec"] # torch.compile loads its code from there
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 1m
  networks: [swarm]
  entrypoint: [sh, -ec]

services:
  founder:
    <<: *device
    image: murmuration:relay
    build: {context: .., target: relay}
    environment:
      NEW:
    hostname: founder # as other containers find it, whatever address it has
    volumes: ["founder:/var/lib/murmuration", "ticket:/swarm"]
    command:
      - |
        if [ ! -e swarm.toml ]; then
          rm -f /swarm/ticket
          murmuration swarm new --yes --no-train --listen /ip4/0.0.0.0/tcp/4001 $$NEW
        fi
        sed -i "s|^#announce = .*|announce = [\"/dns4/$$(uname -n)/tcp/4001\"]|" peer.toml
        (
          until murmuration status > /tmp/status 2>&1; do sleep 1; done
          while true; do # a ticket is valid for 30 days; a new one replaces it after a week
            if [ -z "$$(find /swarm/ticket -size +0 -mtime -7 2> /dev/null)" ]; then
              murmuration swarm ticket --uses 0 --expires 30d --no-qr > /swarm/new && mv /swarm/new /swarm/ticket
            fi
            sleep 600
          done
        ) &
        exec murmuration run

  peer: &peer
    <<: *device
    image: murmuration
    build: {context: ..}
    environment: &settings
      DEVICE: device
      PEERS: ${PEERS:-8}
      JOIN:
    volumes: ["ticket:/swarm", /var/lib/murmuration]
    command:
      - |
        [ ! -e swarm.toml ] || [ -L swarm.toml ] || exec murmuration run # a device that 0.2.0 made here
        until [ -s /swarm/ticket ]; do sleep 1; done
        # A container takes a share that no other container has: at first any, later the same one again.
        share=$$(cat share 2> /dev/null || echo 0)
        until exec 9> /swarm/$$DEVICE-$$share.lock && flock -n 9; do share=$$((share + 1)); done
        device=/swarm/$$DEVICE-$$share
        other=$$PWD/device # 0.5.0 kept all devices there, and `down` loses it unless the volume has a name
        if [ -n "$$OWN_VOLUME" ] || { [ "$$DEVICE" != device ] && [ -e $$other/is-ready ]; }; then
          other=$$device
          device=$$PWD/device
        fi
        if [ -e $$other/is-ready ] && [ ! -e $$device/is-ready ]; then
          rm -rf $$device.moving $$device
          cp -a $$other $$device.moving
          sync -f $$device.moving
          mv $$device.moving $$device
        fi
        if cmp -s $$other/identity.key $$device/identity.key; then rm -r $$other; fi
        [ ! -e device/is-ready ] || device=$$PWD/device # its place in the shared volume is taken
        if [ ! -e $$device/is-ready ]; then
          murmuration join - $$device --no-run --listen /ip4/0.0.0.0/tcp/4001 $$JOIN < /swarm/ticket
          sed -i "s/^#of = .*/of = $$PEERS/; s/^#index = .*/index = $$((share % PEERS))/" $$device/peer.toml
          sed -i 's/^#metrics = .*/metrics = "0.0.0.0:9465"/' $$device/peer.toml
          touch $$device/is-ready
        fi
        echo $$share > share
        for file in $$device/* state control.sock jobs; do # so that `murmuration status` finds the device here
          ln -sfn $$device/$${file##*/} .
        done
        exec murmuration run $$device

  gpu-peer:
    <<: *peer
    profiles: [gpu]
    environment: {<<: *settings, OWN_VOLUME: "yes"}
    volumes: ["ticket:/swarm", "gpu-peer:/var/lib/murmuration"]
    networks: {swarm: {aliases: [peer]}} # so that Prometheus finds it
    image: murmuration:gpu
    build: {context: .., args: {TORCH: "${TORCH:-cu132}"}}
    shm_size: 2gb # data loaders pass batches through shared memory, of which Docker gives 64 MB
    deploy:
      resources:
        reservations:
          devices: [{driver: nvidia, count: 1, capabilities: [gpu]}]

  prometheus:
    profiles: [watch]
    image: prom/prometheus:v3.5.0
    networks: [swarm, default]
    volumes: ["./prometheus.yaml:/etc/prometheus/prometheus.yml:ro"]

  grafana:
    profiles: [watch]
    image: grafana/grafana:12.1.0
    depends_on: [prometheus]
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /murmuration/grafana.json
    volumes:
      - ./grafana-provisioning.yaml:/etc/grafana/provisioning/datasources/murmuration.yaml:ro
      - ./grafana.json:/murmuration/grafana.json:ro

networks:
  swarm:
    internal: true # nothing leaves this machine
  default:

volumes:
  founder:
  gpu-peer:
  ticket:
