// The connection to the managers: retries, failover, the watch and certificate renewal.
import { randomUUID, X509Certificate } from "node:crypto";
import fs from "node:fs";
import path from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const { ABORTED, CANCELLED, DEADLINE_EXCEEDED, UNAVAILABLE } = grpc.status;
const RETRYABLE = [ABORTED, CANCELLED, DEADLINE_EXCEEDED, UNAVAILABLE];
const RETRY_MS = 300;
const CERTIFICATE_CHECK_MS = 60_000;
const CHANNEL_OPTIONS = {
  "grpc.ssl_target_name_override": "swarm-manager",
  "grpc.enable_http_proxy": 0,
  "grpc.max_receive_message_length": -1,
  "grpc.max_reconnect_backoff_ms": 1000,
  // Without pings, a watch would wait forever for a manager that hangs or is cut off.
  "grpc.keepalive_time_ms": 5000,
  "grpc.keepalive_timeout_ms": 10_000,
};

export class Managers {
  #api;
  #directory;
  #addresses;
  #certificate;
  #clients = new Map();
  #turn = 0;

  // The directories come from "swarm protos" and "swarm client-cert create".
  constructor(protoDirectory, certificateDirectory) {
    const definition = protoLoader.loadSync("swarm/api/overswarm/v1/scheduler.proto", {
      includeDirs: [protoDirectory],
      longs: Number,
      defaults: true,
      oneofs: true,
    });
    this.#api = grpc.loadPackageDefinition(definition).overswarm.v1;
    this.#directory = certificateDirectory;
    this.#addresses = this.#read("managers").toString().trim().split(/\s+/);
    this.#certificate = this.#read("cert.pem");
  }

  // Sends the same request to one manager after another, until one answers.
  call(method, request, { service = "Scheduler", timeoutMs = 10_000 } = {}) {
    const attempt = (client) =>
      new Promise((resolve, reject) => {
        const options = { deadline: Date.now() + timeoutMs };
        client[method](request, options, (error, answer) => (error ? reject(error) : resolve(answer)));
      });
    return this.#retry(service, attempt);
  }

  // Passes every update to a function, and resumes after a change of manager.
  async watch(kinds, onUpdate) {
    let since = 0;
    for (;;) {
      await this.#retry("Scheduler", async (client) => {
        for await (const update of client.Watch({ since, kinds })) {
          if (update.reset || update.version) since = update.version;
          onUpdate(update);
        }
      });
    }
  }

  // Renews the certificate whenever half of its lifetime has passed.
  async keepCertificateValid() {
    for (;;) {
      const { validFrom, validTo } = new X509Certificate(this.#certificate);
      if (Date.now() > (Date.parse(validFrom) + Date.parse(validTo)) / 2) {
        await this.#renewCertificate().catch((error) => {
          console.error(`cannot renew the certificate: ${error.message}`);
        });
      }
      await sleep(CERTIFICATE_CHECK_MS);
    }
  }

  async #renewCertificate() {
    const { certificate } = await this.call(
      "RenewClientCertificate",
      { certificate: this.#certificate },
      { service: "ClientCertificates" },
    );
    const staged = path.join(this.#directory, `cert.pem.${randomUUID()}`);
    fs.writeFileSync(staged, certificate, { flush: true });
    fs.renameSync(staged, path.join(this.#directory, "cert.pem"));
    this.#certificate = certificate;
    for (const client of this.#clients.values()) client.close();
    this.#clients.clear();
    console.log("renewed the certificate");
  }

  async #retry(service, attempt) {
    for (;;) {
      const turn = this.#turn;
      const address = this.#addresses[turn % this.#addresses.length];
      try {
        return await attempt(this.#client(service, address));
      } catch (error) {
        if (!RETRYABLE.includes(error.code)) throw error;
        console.error(`${address}: ${error.message}`);
      }
      if (this.#turn === turn) this.#turn += 1;
      await sleep(RETRY_MS);
    }
  }

  #client(service, address) {
    const key = `${service} ${address}`;
    if (!this.#clients.has(key)) {
      const tls = grpc.credentials.createSsl(this.#read("ca.pem"), this.#read("key.pem"), this.#certificate);
      this.#clients.set(key, new this.#api[service](address, tls, CHANNEL_OPTIONS));
    }
    return this.#clients.get(key);
  }

  #read(name) {
    return fs.readFileSync(path.join(this.#directory, name));
  }
}
