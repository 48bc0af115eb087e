# The four hospitals of examples/heart learn one model, and its report is written to this folder:
#
#   docker compose -f hospitals.yaml run --rm report
#   docker compose -f hospitals.yaml down --volumes       # deletes containers, keys and models

x-hospital: &hospital
  extends: {file: compose.yaml, service: peer}
  depends_on: [founder]

x-settings: &settings
  OWN_VOLUME: "yes"
  PEERS: 1
  JOIN: --data /data/patients.csv --yes

services:
  founder: # it only invites, but needs the image with torch to describe a table
    extends: {file: compose.yaml, service: founder}
    image: murmuration
    build: {context: .., target: trainer}
    environment:
      NEW: --data /data/cleveland.csv --test /data/test.csv --start-members 4
    volumes:
      - ../examples/heart/cleveland.csv:/data/cleveland.csv:ro
      - ../examples/heart/test.csv:/data/test.csv:ro

  budapest:
    <<: *hospital
    hostname: budapest
    environment: {<<: *settings, DEVICE: budapest}
    volumes: ["../examples/heart/budapest.csv:/data/patients.csv:ro", "budapest:/var/lib/murmuration"]

  cleveland:
    <<: *hospital
    hostname: cleveland
    environment: {<<: *settings, DEVICE: cleveland}
    volumes: ["../examples/heart/cleveland.csv:/data/patients.csv:ro", "cleveland:/var/lib/murmuration"]

  long-beach:
    <<: *hospital
    hostname: long-beach
    environment: {<<: *settings, DEVICE: long-beach}
    volumes: ["../examples/heart/long-beach.csv:/data/patients.csv:ro", "long-beach:/var/lib/murmuration"]

  zurich:
    <<: *hospital
    hostname: zurich
    environment: {<<: *settings, DEVICE: zurich}
    volumes: ["../examples/heart/zurich.csv:/data/patients.csv:ro", "zurich:/var/lib/murmuration"]

  report:
    image: murmuration
    depends_on: [budapest, cleveland, long-beach, zurich]
    init: true
    user: root # so that it may write to this folder
    cap_drop: [ALL]
    cap_add: [DAC_OVERRIDE]
    network_mode: none
    volumes: ["cleveland:/var/lib/murmuration:ro", ".:/out"]
    entrypoint: [sh, -ec]
    command:
      - |
        echo "Waiting for a version. \`docker compose -f hospitals.yaml logs\` shows the training."
        until murmuration report device -o /out/report.html 2> /dev/null; do sleep 10; done

networks:
  swarm:
    internal: true

volumes:
  founder:
  ticket:
  budapest:
  cleveland:
  long-beach:
  zurich:
