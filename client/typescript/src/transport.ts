// The interface that hides the HTTP client of the platform.

export interface HttpRequest {
  url: string;
  headers: Record<string, string>;
  /** If the iterable throws, the server must not receive a complete body. */
  body: string | AsyncIterable<string>;
  signal: AbortSignal;
  /** If false, the request should not use an idle connection, which the server may just have closed. */
  isRetryable: boolean;
  /** The caller can keep the response open for any time. */
  isResponseStream: boolean;
}

export interface HttpResponse {
  status: number;
  chunks: AsyncIterable<string>;
}

export interface Transport {
  /** Sends a POST request. Any other error than a `FlotillaError` is a broken connection. */
  send(request: HttpRequest): Promise<HttpResponse>;
  /** Sends a GET request. Returns true if the machine is unreachable, or `signal` precedes any reaction. */
  isSilent(url: string, signal: AbortSignal): Promise<boolean>;
  close?(): Promise<void>;
}
