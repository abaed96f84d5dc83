import {
  CircleDashed,
  Database,
  Gauge,
  KeyRound,
  LogOut,
  Monitor,
  Moon,
  Send,
  Sun,
  Wrench,
} from "lucide-preact";

import { confirmLeave } from "../app/router";
import { signOut, useCaller } from "../app/session";
import { useStore } from "../app/store";
import { formatCaller, formatTime, IconButton, Segmented, themeChoice } from "../ui";

const SECTIONS = [
  { label: "Overview", href: "#/", icon: Gauge, paths: /^\/$/ },
  { label: "Collections", href: "#/collections", icon: Database, paths: /^\/(collections|import)\b/ },
  { label: "Requests", href: "#/requests", icon: Send, paths: /^\/requests\b/ },
  { label: "Ring", href: "#/ring", icon: CircleDashed, paths: /^\/(ring|partitions)\b/ },
  { label: "Operations", href: "#/operations", icon: Wrench, paths: /^\/operations\b/ },
  { label: "Keys", href: "#/keys", icon: KeyRound, paths: /^\/keys\b/ },
];

const THEMES = [
  { value: "", label: "System theme", icon: Monitor },
  { value: "light", label: "Light theme", icon: Sun },
  { value: "dark", label: "Dark theme", icon: Moon },
];

export function Sidebar({ path }: { path: string }) {
  const theme = useStore(themeChoice);
  return (
    <header class="sidebar">
      <div class="sidebar-content">
        <Brand />
        <nav aria-label="Main">
          {SECTIONS.map(({ label, href, icon: Icon, paths }) => (
            <a key={href} href={href} aria-current={paths.test(path) ? "page" : undefined}>
              <Icon />
              {label}
            </a>
          ))}
        </nav>
        <div class="sidebar-settings">
          <Segmented
            label="Theme"
            value={theme}
            onValue={(value) => themeChoice.set(value)}
            options={THEMES}
          />
          <a class="small muted" href="licenses.txt">
            Licenses
          </a>
        </div>
        <Account />
      </div>
    </header>
  );
}

export function Brand() {
  return (
    <div class="brand">
      <img src="icon.svg" alt="" width={32} height={32} />
      <div class="grow">
        <strong>Flotilla</strong>
        <div class="small muted truncate">{location.host}</div>
      </div>
    </div>
  );
}

function Account() {
  const { has_authentication, name, tenant, grants, expires_ms } = useCaller();
  if (!has_authentication) {
    return null;
  }
  const roles = grants
    .map(({ role, has_all_collections, collections }) =>
      has_all_collections ? role : `${role} on ${collections.join(", ")}`,
    )
    .join("; ");
  return (
    <div class="sidebar-account">
      <div class="grow small" title={expires_ms ? `${roles}, until ${formatTime(expires_ms)}` : roles}>
        <div class="truncate" title={name}>
          <strong>{formatCaller(name)}</strong> {tenant && `(${tenant})`}
        </div>
        <div class="muted truncate">Role: {roles}</div>
      </div>
      <IconButton icon={LogOut} label="Sign out" onClick={() => confirmLeave() && signOut()} />
    </div>
  );
}
